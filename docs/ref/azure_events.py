#!/usr/bin/env python3
"""Drains the node on a machine of an Azure scale set before Azure deletes it, and then approves the deletion.

azure_events.py METADATA        METADATA is http://169.254.169.254/metadata

Enable notices with `az vmss update --enable-terminate-notification true --terminate-notification-time 10`. Run this
script as root on each node, with /etc/systemd/system/azure-events.service:

    [Service]
    ExecStart=python3 /usr/share/doc/mtxfleet/azure_events.py http://169.254.169.254/metadata
    Restart=on-failure
    RestartSec=2s
    [Install]
    WantedBy=multi-user.target
"""

import json
import subprocess
import sys
import time
import urllib.request
from email.utils import parsedate_to_datetime
from typing import Any

TERMINATION_EVENTS = ("Preempt", "Terminate")
POLL_INTERVAL = 2
# Azure can take up to two minutes to answer the first request.
REQUEST_TIMEOUT = 130


def query(url: str, body: dict[str, Any] | None = None) -> str:
    """Sends a request to the metadata service, bypassing any proxy, and returns the response."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Metadata": "true"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=REQUEST_TIMEOUT) as answer:
        return str(answer.read().decode())


def drained(not_before: str) -> bool:
    """Drains this node within the remaining time, and returns whether it is out of service."""
    # Azure leaves `NotBefore` empty for an event that has already started.
    left = parsedate_to_datetime(not_before).timestamp() - time.time() if not_before else 0
    command = ["mtxfleet", "drain", "--within", f"{max(int(left), 1)}s", "--force", "--keep", "--wait", "--json"]
    done = subprocess.run([*command, "--reason", "Azure is deleting the machine"], stdout=subprocess.PIPE, check=False)
    result: dict[str, Any] = json.loads(done.stdout or "{}")
    return bool(result.get("outcome") == "completed" or result.get("refused") == "already_offline")


def main(metadata: str) -> None:
    """Returns once the node is drained for a termination event. After an error, systemd restarts the script."""
    events = f"{metadata}/scheduledevents?api-version=2020-07-01"
    name = query(f"{metadata}/instance/compute/name?api-version=2021-02-01&format=text")
    while True:
        for event in json.loads(query(events))["Events"]:
            if event["EventType"] in TERMINATION_EVENTS and name in event["Resources"] and drained(event["NotBefore"]):
                # An approval applies to all machines in the event. If there are others, they may still be draining, so
                # let the event start at its scheduled time.
                if event["Resources"] == [name]:
                    query(events, {"StartRequests": [{"EventId": event["EventId"]}]})
                return
        time.sleep(POLL_INTERVAL)


if __name__ == "__main__":
    main(sys.argv[1])
