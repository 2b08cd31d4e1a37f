"""Checks that connections follow the floating address, and that clients reconnect if that fails. It needs root."""

import os
import re
import signal
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.lab.case import main
from tests.lab.network import authority, isolate
from tests.lab.numbered import Camera, EventCamera, EventViewer, Viewer, harm, wait_for_frames
from tests.lab.programs import shell
from tests.lab.waiting import wait_for
from tests.up.floating import NetworkCase, add_rule

NET_ADMIN = 1 << 12
WITHOUT_NET_ADMIN = ("setpriv", "--bounding-set=-net_admin")


def send(pids, number):
    assert pids
    for pid in pids:
        os.kill(pid, number)


class Clients(NetworkCase):
    def start_clients(self, streams, **options):
        self.cameras = [Camera(self, self.url("camera", name), name == "udp", **options) for name in streams]
        self.viewers = [Viewer(self, self.url("viewer", name), kind == "udp") for name in streams for kind in streams]
        wait_for_frames(self.viewers)

    def assert_unharmed(self):
        wait_for_frames(self.viewers)
        print("pauses:", [round(viewer.pause, 2) for viewer in self.viewers])
        self.assertEqual({name: count for name, count in harm(self.cameras, self.viewers).items() if count}, {})

    def move_while_connecting(self):
        """No port may refuse a connection, because players such as ffmpeg give up after one failed HLS request."""

        def keep_connecting(port):
            while not move.done():
                socket.create_connection((self.address, port), timeout=20).close()
                time.sleep(0.05)

        with ThreadPoolExecutor(5) as threads:
            move = threads.submit(self.move)
            attempts = {port: threads.submit(keep_connecting, port) for port in (1935, 8554, 8888, 8889)}
        self.assertEqual({port: done.exception() for port, done in attempts.items() if done.exception()}, {})
        return move.result()

    def restart_balancer(self, host):
        """A changed option makes a new proxy process take over, as in an upgrade. Returns the old one's ID."""
        (proxy,), (supervisor,) = host.link.pids("balancer-rtsp"), host.link.pids("balancer")
        command = Path(f"/proc/{supervisor}/cmdline").read_text().split("\0")[:-1]
        send([host.process.pid], signal.SIGSTOP)
        send([supervisor], signal.SIGKILL)
        wait_for("the supervisor to exit", lambda: not host.link.pids("balancer"))
        process = self.spawn(*host.enter(), *WITHOUT_NET_ADMIN, *command, "--threads", "1", env=host.environment)
        self.addCleanup(process.wait, 30)
        self.addCleanup(process.terminate)
        return proxy


class Moves(Clients):
    def test_clients_stay_connected_and_can_be_revoked(self):
        self.start_fleet(2)
        first = self.holder()
        for host in self.fleet:
            add_rule(host, "ct state invalid drop")
        user, password = self.logins["camera"].split(":")
        self.publish(f"rtmp://{authority(self.address)}/rtmp?user={user}&pass={password}")
        self.start_clients(["tcp", "udp"], frame_bytes=6000)
        player = self.watch(self.url("viewer", "rtmp"))
        tunnelled = self.watch(self.url("viewer", "rtmp"), "http")
        elsewhere = Viewer(self, self.url("viewer", "tcp").replace(self.address, self.fleet[1].address))
        wait_for_frames([elsewhere])

        status = Path(f"/proc/{first.link.pids('balancer-rtsp')[0]}/status").read_text()
        self.assertFalse(int(re.search(r"CapPrm:\s(\w+)", status)[1], 16) & NET_ADMIN)
        preview = "8 clients would follow.*\n  viewer of rtmp at .* would have to reconnect"
        wait_for("the preview", lambda: re.search(preview, first.mtxfleet("drain", "--machine", "--dry-run")))

        self.assertNotIn("Losses are unknown", output := self.move("--machine"))
        self.assertRegex(output, "8 clients followed.* m2 .*\n  viewer of rtmp at .* was disconnected")
        tunnelled.wait(10)
        self.assertFalse(any(harm([], [elsewhere]).values()))
        elsewhere.stop()
        self.assert_unharmed()

        proxy = self.restart_balancer(holder := self.holder())
        wait_for("the old proxy to exit", lambda: proxy not in holder.link.pids("balancer-rtsp"))
        config = self.holder().files / "agent.toml"
        config.write_text((valid := config.read_text()) + "[log]\nlevel = typo\n")
        self.assertIn("8 clients followed", self.move_while_connecting())
        config.write_text(valid)
        self.assert_unharmed()
        self.assert_every_frame(player)

        first.mtxfleet("user", "remove", "viewer")
        player.wait(20)


class OtherClients(Clients):
    def test_hls_continues_and_srt_is_named(self):
        self.start_fleet(2)
        self.publish(self.url("camera", "door"))
        login = self.logins["viewer"]
        hls = self.watch(f"http://{login}@{self.address}:8888/door/index.m3u8")
        self.watch(f"srt://{self.address}:8890?streamid=read:door:{login}")

        first = self.holder()
        preview = "viewer of door would have to reconnect"
        wait_for("the preview", lambda: preview in first.mtxfleet("drain", first.name, "--balancer", "--dry-run"))
        self.assertIn("viewer of door was disconnected", self.move())
        self.assert_every_frame(hls)

    def test_client_that_stays_in_the_old_process_of_an_upgrade_is_counted(self):
        self.start_fleet(2)
        first, second = self.fleet
        self.publish(self.url("camera", "door").replace(self.address, second.address))
        tunnelled = self.watch(self.url("viewer", "door"), "http")
        self.restart_balancer(first)
        wait_for("the handover", lambda: "no longer accepting connections" in first.log())

        output = self.move()
        self.assertRegex(output, r"[12] clients? disconnected\n.*\n  viewer of door at .* was disconnected")
        tunnelled.wait(10)

    def test_track_that_is_silent_during_the_move_keeps_its_numbering(self):
        self.start_fleet(2)
        self.cameras = [camera := EventCamera(self, self.url("camera", "door"))]
        self.viewers = [viewer := EventViewer(self, self.url("viewer", "door"))]
        wait_for_frames(self.viewers)

        # The receiver never sees the last event, neither after one move nor after two.
        for count, moves in enumerate((0, 1, 2), 1):
            for _ in range(moves):
                self.assertIn("2 clients followed", self.move())
            camera.send_event(count)
            wait_for("the event", lambda wanted=count: len(viewer.events) == wanted)
            self.assert_unharmed()

        sequence, ssrc, _ = viewer.events[0]
        self.assertEqual(viewer.events, [((sequence + at) % 65536, ssrc, at + 1) for at in range(3)])


class HardNetworks(Clients):
    def test_full_buffers_packet_loss_and_plain_tcp(self):
        self.start_fleet(2)
        self.start_clients(["tcp"], frame_bytes=20_000)
        options = "sysctl -q net.ipv4.tcp_timestamps={0} net.ipv4.tcp_sack={0} net.ipv4.tcp_window_scaling={0}"
        shell(options.format(0))
        self.cameras.append(Camera(self, self.url("camera", "plain")))
        self.viewers += [Viewer(self, self.url("viewer", name)) for name in ("plain", "tcp")]
        wait_for_frames(self.viewers)
        shell(options.format(1))

        stalled = self.viewers[::2]
        for viewer in stalled:
            viewer.stop_reading()
        queues = f"ss -Htn src {self.address}"
        wait_for("full buffers", lambda: len(re.findall(r" \d{5,} ", self.holder().run(queues))) == 2)
        self.assertIn("5 clients followed", self.move())
        for viewer in stalled:
            viewer.resume_reading()
        self.assert_unharmed()

        loss = "ip {}addr " + self.address + " numgen inc mod 47 0 drop"
        rules = "; ".join(map(loss.format, "sd"))
        for hook in "input", "postrouting":
            shell(f"nft 'table bridge loss {{ chain on_{hook} {{ type filter hook {hook} priority 0; {rules}; }}; }}'")
        self.addCleanup(shell, "nft delete table bridge loss")
        for _ in range(4):
            self.assertIn("5 clients followed", self.move())
            self.assert_unharmed()

    def test_ipv6(self):
        self.subnet, self.mask = "fd00:77::", "/64 nodad"
        self.start_fleet(3)
        self.start_clients(["tcp", "udp"])
        for _ in range(3):
            self.assertIn("6 clients followed", self.move_while_connecting())
            self.assert_unharmed()

    def test_only_one_ingestion_node(self):
        self.start_fleet(2)
        self.fleet[0].mtxfleet("drain", "--keep", "--wait")
        self.start_clients(["tcp"])
        self.assertIn("2 clients followed", self.move())
        self.assert_unharmed()


class Failures(Clients):
    """The viewer sends nothing while it plays, so it recovers in time only if its connection is moved or closed."""

    def test_kill_at_each_step(self):
        self.start_fleet(2)
        self.start_clients(["tcp"])
        Camera(self, self.url("camera", "udp"), udp=True)
        # Each step has the sender's log line, and the process that is stopped to keep the relocation in that step.
        steps = {
            "prepare": ("preparing to move", None),
            "freeze": ("pausing the clients", ("sender", "socket-mover")),
            "restore": ("pausing the clients", ("receiver", "socket-mover")),
            "release": ("releasing the floating address", ("sender", "--vrrp")),
        }
        for step, (line, stopped) in steps.items():
            for side in "sender", "receiver":
                for process in "balancer-rtsp", "socket-mover":
                    print(step, side, process, end=": ", flush=True)
                    self.kill_at(line, stopped, (side, process))

    def kill_at(self, line, stopped, victim):
        sender = self.holder()
        sides = {"sender": sender, "receiver": next(host for host in self.fleet if host is not sender)}
        held = sides[stopped[0]].link.pids(stopped[1]) if stopped else []
        killed = sides[victim[0]].link.pids(victim[1])
        offset = len(sender.log())
        self.viewers[0].pause = 0

        drain = self.spawn(
            *sender.enter(), self.program, "drain", sender.name, "--balancer", "--wait", env=sender.environment
        )
        if held:
            wait_for("the notice", lambda: "the other balancer is ready" in sender.log()[offset:])
            send(held, signal.SIGSTOP)
        wait_for(line, lambda: line in sender.log()[offset:])
        time.sleep(0.2)
        send(killed, signal.SIGKILL)
        if held and held != killed:
            send(held, signal.SIGCONT)

        self.assertEqual(drain.wait(60), 0, drain.output())
        wait_for("the address to move", lambda: self.holder() is not sender)
        wait_for_frames(self.viewers)
        print(f"paused for {self.viewers[0].pause:.1f} s")
        self.assertLess(self.viewers[0].pause, 15)
        self.assertEqual([host.run("nft list ruleset") for host in self.fleet], ["", ""])
        sender.mtxfleet("undrain", sender.name, "--balancer")
        wait_for("keepalived", lambda: re.findall(r"Entering (\w+)", sender.log("keepalived"))[-1] == "BACKUP")

    def test_unfinished_token_rotation(self):
        self.start_fleet(3)
        first, stale, third = self.fleet
        (stale.files / "worker.token").write_text("a-token-that-was-replaced\n")
        for host in first, third:
            with (host.files / "worker.token").open("a") as tokens:
                tokens.write("a-second-token\n")
        self.start_clients(["tcp"])
        records = f"curl -s http://{first.address}:8780/v1/workers"
        wait_for("the balancer's clients", lambda: '"viewers":{"tcp":1}' in first.run(records))
        for _ in range(4):
            self.move()
            self.assertIsNot(self.holder(), stale)
            time.sleep(3)
        self.assert_unharmed()

    def test_missing_capability(self):
        self.start_fleet(2)
        self.start_clients(["tcp"])
        host = self.holder()
        options = ("--directory", host.files, "--socket", host.files / "mover.sock")
        self.spawn(*host.enter(), *WITHOUT_NET_ADMIN, self.program, "socket-mover", *options)

        wait_for("the preview", lambda: "CAP_NET_ADMIN" in host.mtxfleet("drain", host.name, "--balancer", "--dry-run"))
        self.assertRegex(self.move(), "2 clients disconnected\n.*CAP_NET_ADMIN")
        wait_for_frames(self.viewers)

    def test_machine_drops_off_the_network(self):
        """The third machine must take over."""
        self.start_fleet(3)
        self.start_clients(["tcp"])
        sender = self.holder()
        sender.mtxfleet("drain", sender.name, "--balancer")
        name = wait_for("the receiver", lambda: re.search(r'preparing to move.*"(m\d)"', sender.log()))[1]
        (receiver,) = (host for host in self.fleet if host.name == name)

        receiver.link.unplug()
        wait_for("the drain", lambda: "the balancer is drained" in sender.log())
        wait_for_frames(self.viewers)
        self.assertEqual(harm(self.cameras, self.viewers)["disconnections"], 0, sender.log()[-8000:])
        receiver.link.plug()
        self.assertIsNot(self.holder(), sender)


isolate()
main()
