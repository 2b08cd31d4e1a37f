"""What all kinds of test machine have in common: a name, an address, and a way to run commands."""

from tests.lab import programs


class Machine:
    program = "mtxfleet"

    def __init__(self, name, address, **environment):
        self.name, self.address = name, address
        self.environment = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", **environment}

    def enter(self):
        """Returns the prefix that runs a command on this machine."""
        return ()

    def execute(self, *command, stdin=None, within=240):
        return programs.execute(*self.enter(), *command, stdin=stdin, within=within, env=self.environment)

    def run(self, script, stdin=None, within=60):
        """Runs a shell script that must succeed, and returns its standard output."""
        return programs.run(*self.enter(), "sh", "-c", script, stdin=stdin, within=within, env=self.environment)

    def tries(self, script):
        """Like `run`, but returns None if the script fails."""
        try:
            return self.run(script)
        except AssertionError:
            return None

    def mtxfleet(self, *arguments, status=0):
        """Runs a command that must exit with `status`, and returns all of its output."""
        done = self.execute(self.program, *arguments)
        assert done.returncode == status, f"{arguments} exited with {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout + done.stderr
