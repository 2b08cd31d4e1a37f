"""Rule 3: reads each machine's settings, and watches each stream there. Rule 2 checks the effect of users."""

import contextlib
import tomllib
from itertools import product

from tests.lab.numbered import Viewer
from tests.lab.probes import Probe
from tests.lab.waiting import wait_for
from tests.lab.web import request
from tests.life.changes import ENTRIES
from tests.life.model import ANONYMOUS, RETENTION
from tests.life.site import FRAMES_PER_SOURCE, PUBLISHED, ROUTER, SOURCES


def check(site):
    model = site.model
    for name in model.reachable():
        shown = read(site.ask(name, "settings", "show").stdout)
        wanted = {key: "present" if key[0] == "user" else value for key, value in model.settings.items()}
        for key in sorted(shown.keys() | wanted.keys()):
            if shown.get(key) != wanted.get(key) and not model.is_in_doubt(key):
                yield f"on {name}, {' '.join(key)} is {shown.get(key, 'absent')} instead of {wanted.get(key, 'absent')}"
        yield from check_removed_streams(site, name)
    yield from check_video(site)

    for name in model.serving() * model.has_certificate:
        try:
            Probe(ROUTER, site.machines[name].address, 8888).connect(tls=True).close()
        except OSError:
            yield f"{name} does not serve HTTPS"


def read(text):
    """Returns the settings with the model's keys."""
    document = tomllib.loads(text)
    users = document.get("access", {}).get("user", []) + document.get("applications", {}).get("api_user", [])
    urls = {camera["name"]: camera["url"] for camera in document.get("camera", [])}
    urls |= {name: path["source"] for name, path in document.get("paths", {}).items() if "source" in path}
    return {
        RETENTION: document.get("recording", {}).get("retention"),
        **{("user", user.get("name", ANONYMOUS)): "present" for user in users},
        **{(kind_of(name), name): url.rpartition("/")[2] for name, url in urls.items()},
    }


def kind_of(stream):
    return "path" if stream in ENTRIES["path"] else "camera"


def check_removed_streams(site, name):
    status, views = request(f"http://{site.machines[name].address}:8780/v1/streams")
    for stream in {view["name"] for view in views if view["flowing"]} - {PUBLISHED} if status == 200 else ():
        key = kind_of(stream), stream
        if key not in site.model.settings and not site.model.is_in_doubt(key):
            yield f"{name} still lists {stream} as live"


def check_video(site):
    model = site.model
    sources = {PUBLISHED: PUBLISHED}
    for key, source in model.settings.items():
        if key[0] in ("camera", "path") and not model.is_in_doubt(key):
            sources[key[1]] = source

    viewers = {
        (name, stream): Viewer(site, site.client_url("viewer", stream, site.machines[name].address))
        for name, stream in product(model.serving(), sources.keys() - model.outages)
    }
    with contextlib.suppress(TimeoutError):
        wait_for("video", lambda: all(viewer.number for viewer in viewers.values()), 8)
    for (name, stream), viewer in viewers.items():
        viewer.stop()
        if not viewer.number:
            yield f"{stream} does not play at {name}"
        elif (source := SOURCES[viewer.number // FRAMES_PER_SOURCE]) != sources[stream]:
            yield f"{stream} shows source {source} instead of {sources[stream]} at {name}"
