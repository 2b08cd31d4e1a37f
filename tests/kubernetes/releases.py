"""Scenarios that upgrade, roll back and re-render a release."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import tempfile
from typing import TYPE_CHECKING

from tests.kubernetes.cluster import CHART, COMPONENTS, RELEASE, ROLES, Cluster, wait_for

if TYPE_CHECKING:
    from run import Test

# The last chart that had credentials and replica counts in its manifests.
PREVIOUS_COMMIT = "e6fed754"


def counts(cluster: Cluster) -> list[int]:
    return [cluster.replicas(component) for component in COMPONENTS]


def report_kept(test: Test, event: str, credentials: dict[str, str], replicas: list[int]) -> None:
    kept, found = len(credentials.items() & test.cluster.credentials().items()), counts(test.cluster)
    test.report(event, kept == 5 and found == replicas, f"{kept} of 5 credentials kept, replicas {found}")


def rollback(test: Test) -> None:
    cluster = test.cluster
    revision = json.loads(cluster.run("helm", "status", RELEASE, "--output=json"))["version"]
    cluster.scale("ingestion", 3)
    cluster.scale("distribution", 1)
    cluster.helm("upgrade", {"distribution": {"replicas": 3, "podLabels": {"revision": "new"}}})
    cluster.wait_until_stable(*ROLES)
    password = cluster.credential("viewer.password")
    cluster.set_credential("viewer.password", "changed-after-the-upgrade")
    credentials = cluster.credentials()
    cluster.run("helm", "rollback", RELEASE, str(revision))
    report_kept(test, "helm rollback after scaling", credentials, [3, 3, 2])

    # Pods that started with the other password would refuse the viewers.
    cluster.set_credential("viewer.password", password)
    cluster.refresh_secrets()
    cluster.scale("ingestion", 2)
    cluster.helm("upgrade", {})
    cluster.wait_until_stable(*ROLES)
    test.report("upgrade after the rollback", counts(cluster) == [2, 2, 2], f"replicas {counts(cluster)}")
    test.load.collect()


def image(test: Test) -> None:
    """Follows the notes to upgrade only the nodes, and then upgrades the balancers."""
    cluster, tag = test.cluster, test.options.next_tag
    if not tag:
        return test.skip("image", "--next-tag")
    command = re.search(r"(?m)^ +(helm upgrade .*)", cluster.run("helm", "get", "notes", RELEASE))[1]
    before = set(cluster.pod_names(*COMPONENTS))
    cluster.run(*shlex.split(command.replace("=NEW", f"={tag}").replace("CHART", shlex.quote(str(CHART)))))
    cluster.wait_until_stable(*COMPONENTS)
    kept = before & set(cluster.pod_names(*COMPONENTS))
    test.report("command from the notes", kept == set(cluster.pod_names("balancer")), f"{len(kept)} pods kept")
    test.report_frames("new image for the nodes")

    cluster.helm("upgrade", {"balancer": {"imageTag": ""}})
    test.report_reconnections("new image for the balancers")


def gitops(test: Test) -> None:
    """Applies the rendered manifests repeatedly, without Helm's knowledge of the cluster."""
    cluster = test.cluster

    def apply(values: dict) -> str:
        manifests = cluster.helm("template", {**cluster.base_values(), **values})
        cluster.kubectl("apply", "--filename=-", stdin=manifests)
        cluster.kubectl("wait", "jobs", "--all", "--for=condition=Complete", "--timeout=120s")
        wait_for("the Job to expire", lambda: not cluster.kubectl("get", "jobs", "--output=name"))
        cluster.wait_until_stable(*COMPONENTS)
        return manifests

    first = apply({})
    credentials, pods = cluster.credentials(), set(cluster.pod_names(*COMPONENTS))
    cluster.scale("distribution", 3)
    is_identical = apply({}) == first
    replaced = pods - set(cluster.pod_names(*COMPONENTS))
    test.report("second rendering", is_identical and not replaced, f"{len(replaced)} pods replaced")
    report_kept(test, "second kubectl apply", credentials, [2, 3, 2])
    apply({"balancer": {"replicas": 3}})
    report_kept(test, "kubectl apply with another replicas value", credentials, [2, 3, 3])
    cluster.kubectl("delete", "--filename=-", "--ignore-not-found", stdin=first)
    cluster.discard_release()


def previous(test: Test) -> None:
    """Upgrades a release of the previous chart, and then reinstalls it with keepSecrets."""
    cluster = test.cluster
    if not test.options.previous_tag:
        return test.skip("previous", "--previous-tag")
    values = cluster.base_values()
    values["image"]["tag"] = test.options.previous_tag
    values["ingestion"] = {"replicas": 3}
    values["settings"] = {
        "users": [{"name": "by-values", "password": "x", "watch": ["*"]}],
        "cameras": [{"name": "yard", "url": "rtsp://127.0.0.1:1/yard"}],
    }
    with tempfile.NamedTemporaryFile(suffix=".tgz") as chart:
        tree = f"{PREVIOUS_COMMIT}:packaging/helm/mtxfleet"
        archive = ["git", "archive", "--prefix=mtxfleet/", f"--output={chart.name}", tree]
        subprocess.run(archive, cwd=CHART.parents[2], check=True, timeout=60)
        cluster.helm("install", values, chart=chart.name)
    cluster.scale("distribution", 3)
    cluster.wait_until_stable(*COMPONENTS)
    cluster.mtxfleet("user", "add", "by-command", "--watch", "*")
    cluster.mtxfleet("camera", "add", "porch", "rtsp://127.0.0.1:1/porch")
    credentials = cluster.credentials()

    def report_settings(event: str, names: list[str]) -> None:
        settings = cluster.mtxfleet("settings", "show")
        kept = [name for name in names if f'"{name}"' in settings]
        test.report(f"users and cameras after {event}", kept == names, ", ".join(kept))

    cluster.helm("upgrade", {"image": cluster.base_values()["image"]})
    cluster.wait_until_stable(*COMPONENTS)
    report_kept(test, "upgrade from the previous chart", credentials, [3, 3, 2])
    report_settings("that upgrade", ["by-values", "by-command", "yard", "porch"])

    cluster.helm("upgrade", {"keepSecrets": True})
    cluster.run("helm", "uninstall", RELEASE)
    cluster.discard_pods()
    cluster.helm("install", cluster.base_values())
    cluster.wait_until_stable(*COMPONENTS)
    report_kept(test, "reinstallation with keepSecrets", credentials, [2, 2, 2])
    report_settings("that reinstallation", ["by-command", "porch"])
    cluster.discard_release()
