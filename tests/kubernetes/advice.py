"""Scenarios in which `mtxfleet status` must name a cause, and give a command that works."""

from __future__ import annotations

import json
import re
import secrets
import shlex
import time
from typing import TYPE_CHECKING

from tests.kubernetes.cluster import RELEASE, RESTRICTED, ROLES, wait_for

if TYPE_CHECKING:
    from run import Test

REPORT_GOAL = 30


def blocked(test: Test) -> None:
    cluster, deployment = test.cluster, f"deployment/{RELEASE}-distribution"

    def expect(event: str, quote: str) -> None:
        begin = time.monotonic()
        wait_for(event, lambda: re.search(quote, cluster.mtxfleet("status", check=False)), within=2 * REPORT_GOAL)
        seconds, problem = time.monotonic() - begin, cluster.problems()["pods_blocked"]
        cluster.run(*shlex.split(problem["helps"]))
        test.report(event, seconds <= REPORT_GOAL, f"{seconds:.0f} s: {problem['concerns'][0]['why']}")

    def wait_until_resolved() -> None:
        wait_for("the problem to end", lambda: "pods_blocked" not in cluster.problems())

    cluster.create("ResourceQuota", "pods", spec={"hard": {"pods": 1}})
    try:
        wait_for("the quota", lambda: cluster.kubectl("get", "quota/pods", "--output=jsonpath={.status.used}"))
        cluster.scale("distribution", 3)
        expect("quota that refuses a pod", r"exceeded\s+quota")
    finally:
        cluster.scale("distribution", 2)
        cluster.kubectl("delete", "quota/pods")
    wait_until_resolved()

    # The pull goes to a closed port of the Kubernetes node itself.
    missing = {"initContainers": [{"name": "missing", "image": "localhost:1/missing:1", "securityContext": RESTRICTED}]}
    for event, spec, quote in (
        ("pod that cannot be scheduled", {"nodeSelector": {"missing": "label"}}, "Unschedulable"),
        ("image that cannot be pulled", missing, "ErrImagePull|ImagePullBackOff"),
    ):
        cluster.kubectl("patch", deployment, "--patch", json.dumps({"spec": {"template": {"spec": spec}}}))
        try:
            expect(event, quote)
        finally:
            cluster.kubectl("rollout", "undo", deployment)
        wait_until_resolved()
    cluster.wait_until_stable("distribution")
    test.report_frames("pods that could not start")


def secret(test: Test) -> None:
    cluster = test.cluster

    def follow(event: str, advice: str) -> None:
        cluster.run(*shlex.split(advice))
        cluster.wait_until_stable(*ROLES)
        wait_for("the problem to end", lambda: "other_key" not in cluster.problems())
        test.report(event, "viewer" in cluster.mtxfleet("user", "list"), advice)

    cluster.set_credential("http.token", secrets.token_hex(32))
    cluster.refresh_secrets()
    refusal = wait_for("a refusal", lambda: re.search("kubectl .*", cluster.mtxfleet("user", "list", check=False)))
    follow("advice for a changed token", refusal[0])
    test.report_frames("restart for a changed token")

    cluster.set_credential("cluster.key", secrets.token_hex(32))
    cluster.kubectl("delete", "pod", cluster.pod_names("distribution")[0], "--wait=false")
    follow("advice for a changed key", wait_for("other_key", lambda: cluster.problems().get("other_key"))["helps"])
    test.load.collect()
