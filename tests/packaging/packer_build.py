"""Runs `packer build` on the template in two ways.

With moto as a mock of AWS, a test machine replaces the instance that AWS would start, because moto runs no real instances.
Packer is told to connect to that machine, which is given the key that Packer created. With QEMU, a whole machine is emulated
with its own kernel, and the result is a bootable disk.
"""

import contextlib
import itertools
import json
import os
import platform
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

from tests.lab import booted, network
from tests.lab.booted import Booted, beside
from tests.lab.programs import run
from tests.lab.waiting import wait_for

AWS = "http://127.0.0.1:5000"
TEMPLATE = "mtxfleet.pkr.hcl"
BEGINS = 'source "amazon-ebs" "node" {\n'
SOURCE_OF_AWS = re.compile(rf"{re.escape(BEGINS)}.*?^}}$", re.DOTALL | re.MULTILINE)
# Use the TCG accelerator, because KVM may hang even if /dev/kvm can be opened.
SOURCE_OF_QEMU = """source "qemu" "node" {{
  disk_image           = true
  iso_url              = "{disk}"
  iso_checksum         = "none"
  disk_size            = "{size}"
  format               = "raw"
  skip_compaction      = true
  output_directory     = "{made.parent}"
  vm_name              = "{made.name}"
  accelerator          = "tcg"
  cpus                 = 2
  memory               = 1024
  headless             = true
  boot_wait            = "-1s"
  qemuargs             = {arguments}
  ssh_username         = "admin"
  ssh_private_key_file = "{key}"
  ssh_timeout          = "{timeout}s"
  shutdown_command     = "sudo systemctl poweroff"
}}"""
DISK_SIZE = "3G"
EMULATED_WITHIN = 600
"""Ten times the duration on an idle machine."""
# QEMU gives the machine 10.0.2.15.
BY_DHCP = "[Match]\nName=en*\n[Network]\nDHCP=yes\n"
# An AMI that matches the template's source filter.
SOURCE = {
    "ami_id": "ami-0debian12",
    "name": "debian-12-amd64-20260101-1",
    "owner_id": "136693071363",
    "public": True,
    "virtualization_type": "hvm",
    "architecture": "x86_64",
    "root_device_type": "ebs",
}


def why_not() -> str | None:
    """Returns the reason why Packer cannot be tested here, or None."""
    if not shutil.which("packer"):
        return "no packer"
    version = run("packer", "version").split()[1]
    return None if version.startswith("v1.6.") else f"Packer {version} needs a plugin and newer.pkr.hcl"


def why_no_disk() -> str | None:
    """Returns the reason why a disk cannot be built with QEMU here, or None."""
    if platform.machine() != "x86_64":
        return "emulation is supported only on x86-64"
    wanted = ("qemu-system-x86_64", "qemu-img", "mkfs.ext4", "debugfs", "ssh-keygen")
    missing = [name for name in wanted if not shutil.which(name)]
    return f"missing: {', '.join(missing)}" if missing else why_not()


def admit_packer(machine: Booted) -> None:
    """Adds the `admin` user of Debian's images to a stopped machine. Packer's key is installed later."""
    user = "useradd --create-home --shell /bin/bash admin && install -d -m 700 -o admin -g admin /home/admin/.ssh"
    run("chroot", str(machine.root), "sh", "-c", user)
    machine.put("/etc/sudoers.d/admin", "admin ALL=(ALL) NOPASSWD: ALL\n")


def environment(folder: Path) -> dict[str, str]:
    """Returns the environment for Packer and moto, with metadata service lookups disabled."""
    known = {"PATH": os.environ["PATH"], "HOME": str(folder), "CHECKPOINT_DISABLE": "1"}
    known |= {"PACKER_CACHE_DIR": str(folder / "cache"), "AWS_EC2_METADATA_DISABLED": "true"}
    return known | {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test"}


def changed(packer: Path, folder: Path, old: str | re.Pattern[str], new: str) -> Path:
    """Copies the Packer directory, and replaces `old` with `new` in the template."""
    shutil.copytree(packer, folder / "packer")
    text, found = re.subn(old, lambda _: new, (folder / "packer" / TEMPLATE).read_text())
    assert found == 1, "the template's source block was not found"
    (folder / "packer" / TEMPLATE).write_text(text)
    return folder / "packer" / TEMPLATE


@contextlib.contextmanager
def building(template: Path, given: dict[str, str], folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Runs `packer build` and waits for it when the context ends. On failure, the exception includes its log."""
    log = folder / "packer.log"
    command = ("nice", "packer", "build", "-color=false", *(f"-var={name}={value}" for name, value in given.items()))
    try:
        with beside(*command, str(template), log=log, environment=environment(folder)) as program:
            yield program
            if program.wait(EMULATED_WITHIN) != 0:
                raise AssertionError(f"packer build exited with {program.returncode}")
    except (AssertionError, subprocess.TimeoutExpired) as error:
        raise AssertionError(f"{error}\n{log.read_text()}") from error


def ask(question: str) -> str:
    """Sends an EC2 API request to moto and returns the response, which is empty on failure."""
    signed = "Authorization: AWS4-HMAC-SHA256 Credential=test/20260101/eu-central-1/ec2/aws4_request"
    command = ["ip", "netns", "exec", network.SWITCH, "curl", "--silent", "--max-time", "5", "-H", signed, AWS]
    fields = ["--data", f"{question}&Version=2016-11-15"]
    return subprocess.run(command + fields, check=False, capture_output=True, text=True).stdout


def key() -> str | None:
    """Returns the public key that Packer created, as the `authorized_keys` line that AWS would write."""
    pairs = ask("Action=DescribeKeyPairs&IncludePublicKey=true")
    name, public = (re.search(f"<{field}>(.+?)</{field}>", pairs, re.DOTALL) for field in ("keyName", "publicKey"))
    return f"{public[1].strip()} {name[1]}\n" if name and public else None


@contextlib.contextmanager
def aws(folder: Path, programs: Path) -> Iterator[None]:
    """Runs moto with a single AMI. It is installed in the directory that the other tests use."""
    program = booted.from_pypi(programs / "moto", "moto_server", "moto[server]>=5,<6")
    known = folder / "images.json"
    known.write_text(json.dumps([SOURCE]))
    serve = (str(program), "-H", "127.0.0.1", "-p", "5000")
    with beside(*serve, log=folder / "moto.log", environment=environment(folder) | {"MOTO_AMIS_PATH": str(known)}):
        wait_for("moto", lambda: "ami-0debian12" in ask("Action=DescribeImages"))
        yield


def build(machine: Booted, packer: Path, given: dict[str, str], folder: Path, programs: Path) -> str:
    """Builds the image on a machine prepared by `admit_packer`, and returns Packer's log."""
    more = f'custom_endpoint_ec2 = "{AWS}"\nskip_metadata_api_check = true\nssh_host = "{machine.address}"\n'
    template = changed(packer, folder, re.escape(BEGINS), BEGINS + more)
    with aws(folder, programs), building(template, given, folder) as program:
        shown = wait_for("Packer's key", lambda: key() or program.poll() is not None)
        if isinstance(shown, str):
            machine.run("install -m 600 -o admin -g admin /dev/stdin /home/admin/.ssh/authorized_keys", shown)
    return (folder / "packer.log").read_text()


class Emulated:
    """A QEMU machine with its own kernel, booted from a disk that Packer has built."""

    address = "127.0.0.1"

    def __init__(self, system: Booted, packer: Path, given: dict[str, str], folder: Path) -> None:
        """Builds the disk. `system` is a stopped machine whose files are Packer's starting point."""
        self._folder, self._disk = folder, folder / "made/disk"
        kernel, initrd = (next((system.root / "boot").glob(f"{name}-*")) for name in ("vmlinuz", "initrd.img"))
        self._boots = [
            ["-kernel", str(kernel)],
            ["-initrd", str(initrd)],
            ["-append", "root=/dev/vda rw console=ttyS0"],
            ["-serial", f"file:{folder / 'console'}"],
        ]

        key, begin = folder / "key", folder / "begin.raw"
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(key))
        admit_packer(system)
        system.put("/home/admin/.ssh/authorized_keys", key.with_suffix(".pub").read_text())
        system.put("/etc/systemd/network/all.network", BY_DHCP)
        run("chroot", str(system.root), "systemctl", "--quiet", "enable", "systemd-networkd")
        run("mkfs.ext4", "-q", "-d", str(system.root), str(begin), DISK_SIZE, within=EMULATED_WITHIN)

        source = SOURCE_OF_QEMU.format(
            disk=begin,
            size=DISK_SIZE,
            made=self._disk,
            arguments=json.dumps(self._boots),
            key=key,
            timeout=EMULATED_WITHIN,
        )
        template = changed(packer, folder, SOURCE_OF_AWS, source)
        template.write_text(template.read_text().replace("source.amazon-ebs.node", "source.qemu.node"))
        with building(template, given, folder):
            pass
        begin.unlink()

    def put(self, path: str, content: str) -> None:
        """Writes a file to the disk. The machine must be off."""
        given = self._folder / "given"
        given.write_text(content)
        run("debugfs", "-w", "-R", f"write {given} {path}", str(self._disk))

    def boot(self) -> contextlib.AbstractContextManager[subprocess.Popen[bytes]]:
        """Runs the machine until the context ends. The agent's port is forwarded to `address`."""
        drive = f"file={self._disk},format=raw,if=virtio"
        network = "user,model=virtio-net-pci,hostfwd=tcp:127.0.0.1:8780-:8780"
        emulate = f"nice qemu-system-x86_64 -accel tcg -smp 2 -m 1024 -display none -drive {drive} -nic {network}"
        return beside(*emulate.split(), *itertools.chain(*self._boots), log=self._folder / "qemu.log")

    def console(self) -> str:
        """Returns the end of the console output."""
        return (self._folder / "console").read_text(errors="replace")[-3000:]
