"""Steps in which the operator or an application changes the fleet settings."""

import dataclasses
import re
from itertools import product

from tests.life.model import ISOLATED, RETENTION, RETENTIONS, User
from tests.life.site import source_url
from tests.life.steps import step

ENTRIES = {"user": ("anna", "bert"), "camera": ("yard", "site/gate"), "path": ("lobby", "roof")}
SPARE_SOURCES = ("a", "b")
FLAGS = {"read": "--watch=*", "publish": "--publish=*", "playback": "--recordings=*", "api": "--api"}


def entries(kind, exists, *options):
    """Both sides of a partition make changes, but never to the same entry, so the model needs no rule for conflicts."""

    def choices(model):
        keys = ((kind, name) for name in ENTRIES[kind])
        names = [key[1] for key in keys if (key in model.settings) == exists and key not in model.changed_in_partition]
        return product(model.reachable() + model.having(ISOLATED), names, *options)

    return choices


def connected(model):
    return [] if model.having(ISOLATED) else model.reachable()


@step(entries("user", False, ("read", "publish", "playback", "read,playback")), weight=3)
def add_user(site, machine, name, actions):
    user = User(site.model.new_password(name), tuple(actions.split(",")))
    if site.command(
        machine, "user", "add", name, *map(FLAGS.get, user.actions), "--password-stdin", stdin=user.password
    ):
        site.model.change(machine, ("user", name), user)


@step(entries("user", False), weight=1)
def add_api_user(site, machine, name):
    add_user(site, machine, name, "read,api")


@step(entries("user", True))
def change_password(site, machine, name):
    if output := site.command(machine, "user", "password", name):
        password = re.search(r"[: ]([a-z0-9]{16})[@\n]", output)[1]
        site.model.logins.append(f"{name}:{password}")
        user = dataclasses.replace(site.model.settings["user", name], password=password)
        site.model.change(machine, ("user", name), user)


@step(entries("user", True))
def remove_user(site, machine, name):
    if site.command(machine, "user", "remove", name):
        site.model.change(machine, ("user", name), None)


@step(entries("camera", False, SPARE_SOURCES))
def add_camera(site, machine, name, source):
    if site.command(machine, "camera", "add", name, source_url(source)):
        site.model.change(machine, ("camera", name), source)


@step(entries("camera", True, SPARE_SOURCES))
def change_camera(site, machine, name, source):
    def with_source(text):
        tables = re.split(r"(?m)^(?=\[)", text)
        return "".join(
            re.sub(r'rtsp://[^"]*', source_url(source), each) if f'"{name}"' in each else each for each in tables
        )

    if edit(site, machine, with_source):
        site.model.change(machine, ("camera", name), source)


@step(entries("camera", True))
def remove_camera(site, machine, name):
    if site.command(machine, "camera", "remove", name):
        site.model.change(machine, ("camera", name), None)


@step(entries("path", False, SPARE_SOURCES))
def add_path(site, machine, name, source):
    if site.call_api(machine, "POST", f"/v3/config/paths/add/{name}", {"source": source_url(source)}):
        site.model.change(machine, ("path", name), source)


@step(entries("path", True, SPARE_SOURCES))
def change_path(site, machine, name, source):
    if site.call_api(machine, "PATCH", f"/v3/config/paths/patch/{name}", {"source": source_url(source)}):
        site.model.change(machine, ("path", name), source)


@step(entries("path", True))
def remove_path(site, machine, name):
    if site.call_api(machine, "DELETE", f"/v3/config/paths/delete/{name}"):
        site.model.change(machine, ("path", name), None)


@step(lambda model: product(model.reachable(), RETENTIONS), weight=3)
def set_retention(site, machine, retention):
    def with_retention(text):
        text, count = re.subn(r"(?m)^retention = .*", line := f'retention = "{retention}"', text)
        return text if count else f"{text}\n[recording]\n{line}\n"

    if edit(site, machine, with_retention):
        site.model.change(machine, RETENTION, retention)


def edit(site, machine, change):
    text = change(site.ask(machine, "settings", "show").stdout)
    return site.command(machine, "settings", "edit", "--from", "-", stdin=text)


@step(lambda model: product(connected(model), map(str, range(1, min(4, len(model.versions))))))
def roll_back(site, machine, count):
    version, settings = site.model.versions[-1 - int(count)]
    if site.command(machine, "settings", "restore", version):
        site.model.settings = settings


@step(lambda model: product(connected(model)), weight=1)
def back_up(site, machine):
    site.show(machine, "mtxfleet", "backup", "-")
    done = site.ask(machine, "backup", "-")
    if site.judge(done.returncode == 0, done.stderr):
        (site.directory / "backup.json").write_text(done.stdout)
        site.model.backup = site.model.settings


@step(lambda model: product(connected(model) if model.backup else ()))
def restore(site, machine):
    if site.command(machine, "restore", "-", "--yes", stdin=(site.directory / "backup.json").read_text()):
        site.model.settings = site.model.backup
