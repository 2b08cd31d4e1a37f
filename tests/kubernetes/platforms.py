"""Scenarios for the properties of other clusters: several nodes, assigned user IDs and standard TLS Secrets."""

from __future__ import annotations

import collections
import contextlib
import subprocess
import tempfile
from typing import TYPE_CHECKING

from tests.kubernetes.cluster import CHART, COMPONENTS, RELEASE, wait_for

if TYPE_CHECKING:
    from run import Test

# Runs in the load pod, with the certificate on stdin. Prints the start of each port's response.
PROBE = f"""
import socket, ssl, sys
tls = ssl.create_default_context(cadata=sys.stdin.read())
rtsp, http = b"OPTIONS rtsp://video.example/cam0 RTSP/1.0\\r\\nCSeq: 1\\r\\n\\r\\n", b"GET / HTTP/1.0\\r\\n\\r\\n"
for port, request in (8322, rtsp), (9322, rtsp), (9888, http):
    connection = tls.wrap_socket(socket.create_connection(("{RELEASE}", port), 10), server_hostname="video.example")
    connection.sendall(request)
    print(connection.recv(4).decode())
for port in 1935, 2935:
    connection = socket.create_connection(("{RELEASE}", port), 10)
    connection.sendall(bytes([3]) + bytes(1536))
    print("RTMP" if connection.recv(1) == bytes([3]) else "none")
"""


def platform(test: Test) -> None:
    """Upgrades to platform-values.yaml, and rolls back."""
    cluster = test.cluster
    with tempfile.NamedTemporaryFile("r") as certificate, tempfile.NamedTemporaryFile() as key:
        request = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=video -addext subjectAltName=DNS:video.example"
        files = ["-out", certificate.name, "-keyout", key.name]
        subprocess.run([*request.split(), *files], check=True, capture_output=True, timeout=60)
        cluster.kubectl("create", "secret", "tls", "video-tls", f"--cert={certificate.name}", f"--key={key.name}")
        trusted = certificate.read()
    cluster.helm("upgrade", {}, f"--values={CHART.parent / 'platform-values.yaml'}")
    try:
        cluster.wait_until_stable(*COMPONENTS)
        test.load.collect()
        user = cluster.in_agent("id", "-u").strip()
        recorded = cluster.mtxfleet("recordings", "cam0", check=False)
        test.report("arbitrary user ID", user == "1000680000" and " recorded, " in recorded, f"records as {user}")
        answers = cluster.kubectl("exec", "-i", "load", "-c", "clients", "--", "python3", "-c", PROBE, stdin=trusted)
        answers = " ".join(answers.split())
        test.report("kubernetes.io/tls Secret and RTMP ports", answers == "RTSP RTSP HTTP RTMP RTMP", answers)
        test.report_frames("video with the platform values")
    finally:
        cluster.run("helm", "rollback", RELEASE)
        cluster.wait_until_stable(*COMPONENTS)
        test.load.collect()


def spread(test: Test) -> None:
    """Lets the scheduler place the pods on three Node objects that have no zone label and no kubelet.

    One node is much larger, so the scheduler prefers it unless it spreads. A taint keeps other pods away.
    """
    cluster, name = test.cluster, test.options.namespace
    labels = {"mtxfleet.io/test": name}
    with contextlib.ExitStack() as cleanup:
        for number, size in enumerate((256, 2, 2)):
            node, resources = f"{name}-{number}", {"cpu": size, "memory": f"{size}Gi", "pods": 100}
            cluster.create(
                "Node",
                node,
                labels={**labels, "kubernetes.io/hostname": node},
                spec={"taints": [{"key": "mtxfleet.io/test", "effect": "NoSchedule"}]},
                status={"capacity": resources, "allocatable": resources},
            )
            cleanup.callback(cluster.kubectl, "delete", "node", node)
        cleanup.callback(cluster.discard_release)
        placement = {"nodeSelector": labels, "tolerations": [{"operator": "Exists"}]}
        cluster.helm("install", {**cluster.base_values(), **dict.fromkeys(COMPONENTS, placement)}, "--no-hooks")

        def hosts(component: str) -> collections.Counter[str]:
            return collections.Counter(filter(None, (pod["spec"].get("nodeName") for pod in cluster.pods(component))))

        for component in COMPONENTS:
            cluster.scale(component, 3)
            wait_for(f"{component} pods to be scheduled", lambda c=component: hosts(c).total() == 3)
        used = [len(hosts(component)) for component in COMPONENTS]
        test.report("nodes without zone labels", used == [3, 3, 3], f"hosts for each Deployment's 3 pods: {used}")
