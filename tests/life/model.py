"""What the operator has done and what has happened to the site, and therefore what must be true. It does no I/O."""

from dataclasses import dataclass, field

MINUTE, HOUR, DAY = 60, 3600, 86400
RETENTIONS = {"30m": 30 * MINUTE, "1d": DAY, "7d": 7 * DAY, "30d": 30 * DAY, "forever": float("inf")}
NAMES = ("m1", "m2", "m3", "m4")
ZONES = ("inside", "outside")
ANONYMOUS = ""
RETENTION = ("recording", "retention")

# The states of a machine. A lost machine is destroyed, and not yet forgotten.
SERVING, DRAINED, DISK_FULL, ISOLATED, OFF, LOST = "serving", "drained", "out of disk space", "isolated", "off", "lost"


@dataclass(frozen=True)
class User:
    password: str
    actions: tuple
    zones: tuple = ZONES


@dataclass
class Recording:
    """A few seconds of a stream from the Unix time `start` on, whose video contains the bytes `content`."""

    stream: str
    start: float
    content: bytes
    disks: set
    """The machines that wrote it and still have their disks."""
    is_live: bool = False
    lost_with: str = ""
    """The machine that took the last copy with it."""
    new_since: float = 0
    """When this backdated file, or this live stream, appeared on the disk. It is 0 once the agent must know of it."""


@dataclass
class Model:
    machines: dict = field(default_factory=dict)
    settings: dict = field(default_factory=dict)
    """Maps ("user", NAME) to a User, ("camera", NAME) and ("path", NAME) to a source, and RETENTION to its text."""
    versions: list = field(default_factory=list)
    """Pairs of a settings version and its settings, oldest first."""
    backup: dict | None = None
    changed_in_partition: dict = field(default_factory=dict)
    """Maps the key of a setting to the machine on which it was changed."""
    logins: list = field(default_factory=lambda: [ANONYMOUS])
    """Every NAME:PASSWORD that was ever set, including refused and removed ones."""
    recordings: list = field(default_factory=list)
    unacknowledged: set = field(default_factory=set)
    """The machines that were destroyed and not forgotten since, even if they were replaced."""
    outages: set = field(default_factory=set)
    """The names of vanished cameras, and "archive"."""
    has_address_rules: bool = False
    has_archive: bool = False
    has_certificate: bool = False

    def having(self, *states):
        return sorted(name for name, state in self.machines.items() if state in states)

    def reachable(self):
        return self.having(SERVING, DRAINED, DISK_FULL)

    def serving(self):
        return self.having(SERVING, DISK_FULL)

    def is_whole(self):
        return set(self.machines.values()) == {SERVING}

    def dispensable(self):
        """Returns the machines that may fail or leave. Only one is out of order at a time."""
        return self.serving() if self.is_whole() and len(self.machines) > 1 else []

    def faults(self):
        machines = [f"{name} is {self.machines[name]}" for name in self.having(DISK_FULL, ISOLATED, OFF, LOST)]
        return machines + [f"{name} is down" for name in sorted(self.outages)]

    def change(self, machine, key, value):
        """Notes an acknowledged change. The value None removes the entry."""
        self.settings = {each: kept for each, kept in (self.settings | {key: value}).items() if kept is not None}
        if self.having(ISOLATED):
            self.changed_in_partition[key] = machine

    def is_in_doubt(self, key):
        """A change on a machine that is isolated may or may not have reached the others."""
        return self.changed_in_partition.get(key) in self.having(ISOLATED)

    def new_password(self, name):
        self.logins.append(f"{name}:password-{len(self.logins)}")
        return self.logins[-1].partition(":")[2]

    def login(self, name):
        return f"{name}:{self.settings['user', name].password}"

    def allows(self, login, action, zone):
        name, _, password = login.partition(":")
        candidates = (self.settings.get(("user", each)) for each in (name, ANONYMOUS))
        return any(
            user and user.password in ("", password) and action in user.actions and zone in user.zones
            for user in candidates
        )

    def keeps(self, age):
        """A shorter retention has a grace period that outlasts a run, so only the current retention matters."""
        return age < RETENTIONS[self.settings[RETENTION]] - 5 * MINUTE

    def add_live(self, new):
        """Keeps the first and the last sample of each stream on each disk, so that the checks stay quick."""
        alike = [
            old for old in self.recordings if (old.stream, old.disks, old.is_live) == (new.stream, new.disks, True)
        ]
        new.new_since = alike[0].new_since if alike else new.start
        self.recordings = [old for old in self.recordings if old not in alike[1:]] + [new]

    def destroy(self, machine):
        self.machines[machine] = LOST
        self.unacknowledged.add(machine)
        for recording in self.recordings:
            if recording.disks == {machine}:
                recording.lost_with = machine
            recording.disks.discard(machine)

    def forget(self, machine):
        self.unacknowledged.discard(machine)
        self.recordings = [recording for recording in self.recordings if recording.lost_with != machine]
        if self.machines.get(machine) == LOST:
            del self.machines[machine]
