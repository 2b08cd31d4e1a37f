"""The power switch, the disk and the installed programs of both kinds of machine."""

import contextlib
import os
import shutil
import signal
from pathlib import Path

from tests.lab.booted import Booted
from tests.lab.foreground import Namespaced
from tests.lab.network import SUBNET, configure
from tests.lab.programs import MEDIAMTX, run, shell
from tests.lab.waiting import wait_for
from tests.life import bucket

# A tmpfs takes only the memory that its files need.
DISK_BYTES = 10**13


class Hardware:
    """`disk`, `files`, `recordings` and `balancer_file` are paths on the machine. `outside` translates them."""

    root = Path("/")

    def outside(self, path):
        return self.root / path.relative_to("/")

    def mount_disk(self):
        self.outside(self.disk).mkdir(parents=True, exist_ok=True)
        shell(f"mount -t tmpfs -o size={DISK_BYTES},mode=755 disk {self.outside(self.disk)}")

    def set_free_space(self, free=DISK_BYTES):
        disk = self.outside(self.disk)
        shell(f"mount -o remount,size={shutil.disk_usage(disk).used + free} {disk}")

    def reset_network(self):
        """Drops the addresses, connections and firewall rules of the previous boot."""
        self.link.remove()
        self.link.create()
        configure(self.link.namespace, f"route add default via {SUBNET}254")
        self.link.call_inside(lambda: self.case.serve(self.case.bucket, bucket.PORT))

    def send_signal(self, number, *words):
        pids = self.link.pids(*words)
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
        return pids

    def cut_power(self):
        # The other machines must not see the connections close.
        self.link.unplug()
        wait_for(f"the last process of {self.name}", lambda: not self.send_signal(signal.SIGKILL))

    def install_mediamtx(self):
        self.outside(self.server).unlink(missing_ok=True)
        shutil.copy(MEDIAMTX, self.outside(self.server))


class Quick(Hardware, Namespaced):
    """Runs `mtxfleet up` in the foreground. A release is a directory with the binary."""

    def __init__(self, case, number, release):
        super().__init__(case, number)
        self.program, self.server = release / "mtxfleet", self.home / "bin/mediamtx"
        self.disk = self.home / "disk"
        self.files = self.disk / "fleet"
        self.recordings, self.balancer_file = self.files / "recordings", self.files / "balancer.conf"
        self.up_options = ("--directory", self.files)
        self.mount_disk()
        self.reset_network()

    def set_up(self, *arguments):
        output = self.try_up("--yes", *arguments)
        return self.process.poll() or 0, output

    def power_on(self):
        self.process = self.case.spawn(*self.enter(), self.program, "up", *self.up_options, env=self.environment)

    def shut_down(self):
        wait_for(f"{self.name} to finish starting", lambda: "Ctrl-C" in self.process.output())
        self.interrupt()
        self.cut_power()

    def upgrade(self, release):
        self.program = release / "mtxfleet"
        self.restart_balancer()

    def restart_balancer(self):
        self.shut_down()
        self.reset_network()
        self.power_on()

    def wipe(self):
        shell(f"rm -rf {self.disk}/*")
        self.reset_network()

    def dismantle(self):
        self.cut_power()
        if self.files.exists():
            shell(f"tar -C {self.disk} --exclude '*.mp4' -c fleet | tar -C {self.home} -x")
        shell(f"umount {self.disk}")


class Installed(Hardware, Booted):
    """Boots Debian with the package. A release is a package file."""

    disk, files, server = Path("/var/lib/mediamtx"), Path("/etc/mtxfleet"), Path("/usr/local/bin/mediamtx")
    recordings, balancer_file = disk / "recordings", Path("/etc/mtxfleet-lb/balancer.conf")
    up_options = ()

    def __init__(self, case, number, release, system):
        self.case, self.number, self.release, self.system = case, number, release, system
        self.install()

    def install(self):
        super().__init__(self.system, self.number, {"/etc/cloud/cloud-init.disabled": ""})
        self.mount_disk()
        self.install_mediamtx()
        self.reset_network()
        self.power_on()
        wait_for("systemd", lambda: self.tries("systemctl is-active multi-user.target"))
        self.upgrade(self.release)

    def set_up(self, *arguments):
        done = self.execute("mtxfleet", "up", "--yes", *arguments)
        return done.returncode, done.stdout + done.stderr

    def power_on(self):
        self.boot()

    def shut_down(self):
        self.turn_off()
        self.link.unplug()

    def cut_power(self):
        self.link.unplug()
        self.stop()

    def upgrade(self, release):
        self.put("/root/mtxfleet.deb", release)
        self.run("dpkg --install /root/mtxfleet.deb", within=180)

    def restart_balancer(self):
        self.run("systemctl restart mtxfleet-lb")

    def wipe(self):
        self.dismantle()
        self.install()

    def dismantle(self):
        self.stop()
        with contextlib.suppress(AssertionError), (self.case.directory / f"{self.name}.log").open("a") as log:
            log.write(run("journalctl", "--merge", "--output=short-precise", f"--root={self.root}"))
        shell(f"umount {self.outside(self.disk)}")
        self.end()
