#!/usr/bin/env python3
"""On a machine of an Azure scale set: drains its node before Azure deletes it, and then tells Azure to go on.

azure_events.py METADATA        METADATA is http://169.254.169.254/metadata

Azure gives notice after `az vmss update --enable-terminate-notification true --terminate-notification-time 10`. Run this
as root on each node, by /etc/systemd/system/azure-events.service:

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

ENDS = ("Preempt", "Terminate")
LOOK_EVERY = 2
# Azure takes up to two minutes for the first answer.
PATIENCE = 130


def ask(url: str, body: dict[str, Any] | None = None) -> str:
    """The metadata service's answer; it is never behind a proxy."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Metadata": "true"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=PATIENCE) as answer:
        return str(answer.read().decode())


def drained(not_before: str) -> bool:
    """Drains this node in the time that is left, and says whether it is out of service."""
    # Azure gives no time for an event that has begun.
    left = parsedate_to_datetime(not_before).timestamp() - time.time() if not_before else 0
    order = ["mtxfleet", "drain", "--within", f"{max(int(left), 1)}s", "--force", "--keep", "--wait", "--json"]
    done = subprocess.run([*order, "--reason", "Azure deletes its machine"], stdout=subprocess.PIPE, check=False)
    result: dict[str, Any] = json.loads(done.stdout or "{}")
    return bool(result.get("outcome") == "completed" or result.get("refused") == "already_offline")


def main(metadata: str) -> None:
    """Returns once Azure was told to go on. What fails is for whoever starts this again."""
    events = f"{metadata}/scheduledevents?api-version=2020-07-01"
    name = ask(f"{metadata}/instance/compute/name?api-version=2021-02-01&format=text")
    while True:
        for event in json.loads(ask(events))["Events"]:
            if event["EventType"] in ENDS and name in event["Resources"] and drained(event["NotBefore"]):
                # An answer counts for all machines of the event, and others may not be done: then it comes at its time.
                if event["Resources"] == [name]:
                    ask(events, {"StartRequests": [{"EventId": event["EventId"]}]})
                return
        time.sleep(LOOK_EVERY)


if __name__ == "__main__":
    main(sys.argv[1])
