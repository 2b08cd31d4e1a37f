"""Steps that happen to the site, and those that end them."""

import signal
import time
from itertools import product

from tests.lab.programs import shell
from tests.life import changes
from tests.life.maintenance import dispensable, free_name, having, power_on
from tests.life.model import DISK_FULL, ISOLATED, OFF, SERVING
from tests.life.site import PUBLISHED, PULLED
from tests.life.steps import DISRUPTIVE, LOCAL, repair, step

# An argument by which each process can be recognised. {} is the machine's configuration directory.
PROCESSES = {
    "ingestion-agent": "{}/agent.toml",
    "ingestion-server": "{}/mediamtx.yml",
    "distribution-agent": "{}/distribution/agent.toml",
    "distribution-server": "{}/distribution/mediamtx.yml",
    "relay": "node-relay",
    "balancer": "balancer",
    "proxy": "balancer-rtsp",
}
INCOMING, OUTGOING = ("postrouting", "oifname"), ("prerouting", "iifname")
DIRECTIONS = {"both": (INCOMING, OUTGOING), "incoming": (INCOMING,), "outgoing": (OUTGOING,)}
# The runbook says that a camera can count as a test stream until it has published for this long.
TEST_STREAM_SECONDS = 120


@step(dispensable(), LOCAL)
def cut_power(site, name):
    site.machines[name].cut_power()
    site.model.machines[name] = OFF


@step(having(OFF, ("15",)), LOCAL, weight=6)
def power_on_before_network(site, name, seconds):
    machine = site.machines[name]
    machine.reset_network()
    machine.link.unplug()
    machine.power_on()
    time.sleep(int(seconds))
    machine.link.plug()
    site.model.machines[name] = SERVING


@step(lambda model: [()] * model.is_whole(), DISRUPTIVE, weight=1)
def blackout(site):
    for action, name in product((cut_power, power_on), site.model.serving()):
        action(site, name)
    # The agents may not have saved the camera's history yet, so its two minutes begin again.
    if seconds_until_known(site):
        site.publishing_since = None


@step(lambda model: product(() if model.outages else free_name(model)), DISRUPTIVE, weight=1)
def restore_in_blackout(site, name):
    """The operator takes the fleet for lost and restores it on a new machine. Then the old machines return."""
    old = site.model.serving()
    changes.back_up(site, old[0])
    if ("user", "bert") in site.model.settings:
        changes.remove_user(site, old[0], "bert")
    else:
        changes.add_user(site, old[0], "bert", "read")
    for each in old:
        cut_power(site, each)

    machine = site.provide(name)
    site.up(name, "--restore", site.write(name, "backup.json", (site.directory / "backup.json").read_text()))
    site.model.machines[name] = SERVING
    site.plant_recordings(name, machine.recordings)
    for each in old:
        power_on(site, each)
    site.publishing_since = None

    # The old machines return to access.balancers, which the nodes load only in a drain.
    if site.model.has_address_rules:
        site.settle()
        site.command(name, "apply")


@step(dispensable(), LOCAL, weight=1)
def destroy(site, name):
    site.machines[name].cut_power()
    site.model.destroy(name)


def send_signal(site, name, process, number):
    machine = site.machines[name]
    return machine.send_signal(number, PROCESSES[process].format(machine.files))


@step(dispensable(PROCESSES), LOCAL, weight=3)
def kill(site, name, process):
    assert send_signal(site, name, process, signal.SIGKILL), f"{name} has no {process}"
    # The fleet would look settled until it has noticed.
    time.sleep(3)


@step(dispensable(PROCESSES, ("2", "12")), LOCAL)
def freeze(site, name, process, seconds):
    assert send_signal(site, name, process, signal.SIGSTOP), f"{name} has no {process}"
    time.sleep(int(seconds))
    send_signal(site, name, process, signal.SIGCONT)


@step(dispensable(DIRECTIONS), LOCAL, weight=3)
def cut_off(site, name, direction):
    for hook, match in DIRECTIONS[direction]:
        rule = f"type filter hook {hook} priority 0; {match} {site.machines[name].link.port} drop;"
        shell(f"nft 'table bridge partition {{ chain on_{hook} {{ {rule} }}; }}'")
    site.model.machines[name] = ISOLATED


@step(having(ISOLATED), LOCAL, weight=6, is_essential=True)
def reconnect(site, name):
    shell("nft delete table bridge partition")
    site.model.machines[name] = SERVING
    site.model.changed_in_partition.clear()


@step(dispensable(), weight=1)
def fill_disk(site, name):
    site.machines[name].set_free_space(50 * 2**20)
    site.model.machines[name] = DISK_FULL


@repair(having(DISK_FULL))
def free_disk(site, name):
    site.machines[name].set_free_space()
    site.model.machines[name] = SERVING


@step(lambda model: [()] * (model.has_archive and not model.outages))
def stop_archive(site):
    site.model.outages.add("archive")


@repair(lambda model: [()] * ("archive" in model.outages))
def start_archive(site):
    site.model.outages.remove("archive")


def cameras(*options):
    return lambda model: product((PULLED, PUBLISHED) if model.machines and not model.outages else (), *options)


@step(cameras(("2", "8")), weight=1)
def stall_camera(site, stream, seconds):
    site.cameras[stream].stall(int(seconds))
    time.sleep(int(seconds))


def seconds_until_known(site):
    return max(0, site.publishing_since + TEST_STREAM_SECONDS - time.monotonic())


@step(cameras(), DISRUPTIVE, weight=1)
def stop_camera(site, stream):
    if stream == PUBLISHED:
        time.sleep(seconds_until_known(site))
    site.cameras[stream].stop()
    site.model.outages.add(stream)


@repair(lambda model: product(model.outages - {"archive"}), DISRUPTIVE)
def start_camera(site, stream):
    site.start_camera(stream)
    site.model.outages.remove(stream)
