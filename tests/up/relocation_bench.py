"""Moves a floating address with 50 cameras and 200 viewers, in a fleet and with keepalived and HAProxy alone.

Each camera sends 25 frames of 1 kB per second. In the fleet, a tenth of the clients use UDP. The second argument is the number of
moves. It needs root, and prints one line of JSON.
"""

import json
import statistics
import sys
import time

from tests.differential.servers import cpu_seconds
from tests.lab.foreground import Namespaced
from tests.lab.network import isolate
from tests.lab.numbered import Camera, Viewer, harm, wait_for_frames
from tests.lab.waiting import wait_for
from tests.up.floating import NetworkCase

CAMERAS, VIEWERS, PEER_MOVES, IDLE_SECONDS = 50, 200, 5, 20
KEEPALIVED = """
global_defs {{
  vrrp_version 3
}}
vrrp_instance peer {{
  interface eth0
  virtual_router_id 255
  priority 230
  state BACKUP
  nopreempt
  virtual_ipaddress {{
    {}
  }}
}}
"""
HAPROXY = "listen rtsp\n  bind :8554\n  maxconn 1000\n  timeout connect 5s\n  server one {}:8554\n"


def measure(case, url, move, moves, has_udp, while_idle=dict):
    cameras = [Camera(case, url("camera", f"cam{n}"), has_udp and n % 10 == 0) for n in range(CAMERAS)]
    wait_for("the cameras", lambda: all(camera.is_connected for camera in cameras))
    time.sleep(2)
    viewers = [Viewer(case, url("viewer", f"cam{n % CAMERAS}"), has_udp and n < VIEWERS / 10) for n in range(VIEWERS)]
    wait_for_frames(viewers)

    pauses = []
    for _ in range(moves):
        for viewer in viewers:
            viewer.pause = 0
        move()
        wait_for_frames(viewers)
        pauses.append(round(max(viewer.pause for viewer in viewers), 2))
        print(time.strftime("%T"), pauses[-1], harm(cameras, viewers), file=sys.stderr, flush=True)

    result = {"moves": moves, **harm(cameras, viewers), **while_idle()}
    for client in cameras + viewers:
        client.stop()
    return {**result, "longest_pause": max(pauses), "median_pause": statistics.median(pauses)}


def mover_cores(fleet):
    pids = [pid for host in fleet for pid in host.link.pids("socket-mover")]
    before = sum(map(cpu_seconds, pids))
    time.sleep(IDLE_SECONDS)
    return {"mover_cores": round((sum(map(cpu_seconds, pids)) - before) / IDLE_SECONDS, 4)}


def measure_peer(case):
    """Stops HAProxy and then keepalived, which is the order that notifies the clients soonest."""
    address, server = f"{case.subnet}101", f"{case.subnet}254"
    case.mediamtx(server)
    (case.directory / "haproxy.cfg").write_text(HAPROXY.format(server))
    (config := case.directory / "keepalived.conf").write_text(KEEPALIVED.format(address))

    def start(host):
        keepalived = (
            "nice",
            "-n",
            "-10",
            "keepalived",
            "-nlGP",
            "-f",
            config,
            "-p",
            host.home / "pid",
            "-r",
            host.home / "vrrp",
        )
        return [case.spawn(*host.enter(), *command) for command in (("haproxy", "-f", "haproxy.cfg"), keepalived)]

    def move():
        (host,) = (host for host in running if host.link.has(address))
        for process in running[host]:
            process.terminate()
            process.wait(10)
        running[host] = start(host)
        time.sleep(6)

    running = {host: start(host) for host in (Namespaced(case, 11), Namespaced(case, 12))}
    return measure(case, lambda _, name: f"rtsp://any:any@{address}:8554/{name}", move, PEER_MOVES, False)


def main():
    case = NetworkCase()
    case.setUp()
    try:
        case.start_fleet(3)
        moves = int(sys.argv[2]) if sys.argv[2:] else 50
        fleet = measure(case, case.url, case.move, moves, True, lambda: mover_cores(case.fleet))
        print(json.dumps({"benchmark": "relocation", "fleet": fleet, "keepalived_and_haproxy": measure_peer(case)}))
    finally:
        case.doCleanups()


isolate()
main()
