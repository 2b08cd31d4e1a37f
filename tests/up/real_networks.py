"""Checks the floating address, the settings and `status` on networks with other hosts, firewalls and outages."""

import contextlib
import json
import re
import signal
import time
from pathlib import Path

from tests.lab.case import main
from tests.lab.foreground import Namespaced
from tests.lab.network import SWITCH, configure, isolate, switch
from tests.lab.numbered import Camera, Viewer, harm, wait_for_frames
from tests.lab.programs import FFMPEG, plays, shell
from tests.lab.waiting import wait_for
from tests.lab.web import request
from tests.up.floating import NetworkCase, add_rule, count_active_machines

DROP_VRRP, ALLOW_ALL = "meta l4proto 112 drop", "nft flush ruleset"


def problems(host):
    return {it["problem"] for it in request(f"http://{host.address}:8780/v1/health")[1]["problems"]}


def router_id(host):
    return re.search(r"virtual_router_id (\d+)", (host.files / "keepalived.conf").read_text())[1]


class Outages(NetworkCase):
    def test_standby_returns_and_holder_dies(self):
        self.start_fleet(2)
        holder, standby = self.fleet
        standby.run("sysctl -q net.ipv4.ip_nonlocal_bind=1")
        cameras = [Camera(self, self.url("camera", "lobby"))]
        viewers = [Viewer(self, self.url("viewer", "lobby"))]
        wait_for_frames(viewers)
        self.assertIn(f"{self.address} is on m1.", standby.mtxfleet("status"))
        page = request(f"http://{self.address}:8780/page.json")[1]
        self.assertEqual(page["lines"][f"address/{self.address}"], ["m1"])

        standby.link.unplug()
        wait_for("a second holder", lambda: standby.link.has(self.address))
        for host in self.fleet:
            host.mtxfleet("user", "add", f"made-on-{host.name}", "--watch", "*")
        standby.link.plug()
        self.assertIs(self.holder(), holder)
        wait_for(
            "the merge", lambda: all(it.mtxfleet("user", "list").count("made-on") == 2 for it in self.fleet), 90, 1
        )
        wait_for_frames(viewers)
        self.assertEqual(harm(cameras, viewers)["disconnections"], 0)

        standby.mtxfleet("forget", "m1", status=1)
        holder.link.unplug()
        cameras[0].stop()
        # The network is silent now, and only the new holder can end its connection.
        wait_for("the reset", lambda: harm([], viewers)["disconnections"], 20)
        wait_for("the report", lambda: "node_dead" in problems(standby), 60, 1)
        standby.mtxfleet("forget", "m1")
        # The stopped camera is reported too, if it has published for long enough.
        alerts = {"node_dead", "machine_missing", "balancer_down"}
        wait_for("the end of the report", lambda: not alerts & problems(standby), 60, 1)
        self.assertIn("has 1 machine", standby.mtxfleet("status"))

        Camera(self, self.url("camera", "lobby"))
        wait_for_frames(viewers)
        holder.link.plug()
        self.assertIs(self.holder(), standby)
        stale = f"ss -Htn state established src {self.address}"
        wait_for("the end of the stale connections", lambda: not holder.run(stale).strip(), 30, 1)

        # A holder that can only send still advertises the address.
        wait_for("both machines", lambda: count_active_machines(standby) == 2, 60, 1)
        wait_for_frames(viewers)
        rule = f"type filter hook postrouting priority 0; oifname {standby.link.port} drop;"
        shell(f"nft 'table bridge one_way {{ chain out {{ {rule} }}; }}'")
        wait_for("the address to leave", lambda: holder.link.has(self.address) and not standby.link.has(self.address))
        shell("nft delete table bridge one_way")

    def test_two_holders_meet_and_one_cannot_send(self):
        self.start_fleet(2)
        first, second = self.fleet
        second.link.unplug()
        wait_for("a second holder", lambda: second.link.has(self.address))
        Camera(self, self.url("camera", "lobby"))
        wait_for_frames([viewer := Viewer(self, self.url("viewer", "lobby"))])

        # With equal priorities, the higher IP address wins. That machine has no record of the viewer's connection.
        (second.files / "balancer/preferred").write_text("1\n")
        second.link.plug()
        self.assertIs(self.holder(), second)
        with self.subTest("the stale connection is reset"):
            wait_for("the reset", lambda: viewer.disconnections, 30)

        wait_for_frames([Viewer(self, self.url("viewer", "lobby")) for _ in range(2)])
        rule = f"type filter hook prerouting priority 0; iifname {second.link.port} drop;"
        shell(f"nft 'table bridge one_way {{ chain in {{ {rule} }}; }}'")
        self.addCleanup(shell, "nft delete table bridge one_way")
        wait_for("the address to leave", lambda: first.link.has(self.address) and not second.link.has(self.address), 30)


class NewInterface(NetworkCase):
    def test_standby_takes_the_address_after_its_interface_was_created_again(self):
        self.start_fleet(2)
        holder, standby = self.fleet
        cameras = [Camera(self, self.url("camera", "lobby"))]
        wait_for_frames(viewers := [Viewer(self, self.url("viewer", "lobby"))])

        standby.mtxfleet("drain", "--machine")
        standby.link.recreate_interface()
        standby.mtxfleet("undrain", "--machine")
        wait_for("both machines", lambda: all(count_active_machines(it) == 2 for it in self.fleet), 60, 1)
        self.assertIs(self.holder(), holder)

        self.move()
        wait_for_frames(viewers)
        self.assertEqual(harm(cameras, viewers)["disconnections"], 0)


class ClientNetwork(NetworkCase):
    def prepare_address(self):
        configure(SWITCH, "link add front up type bridge", "address add 10.78.0.254/24 dev front")
        self.addCleanup(configure, SWITCH, "link delete front")
        for number, host in enumerate(self.fleet, 1):
            configure(SWITCH, f"link add f{number} up master front type veth peer eth1 netns {host.link.namespace}")
            configure(host.link.namespace, "link set eth1 up", f"address add 10.78.0.{number}/24 dev eth1")
        return "10.78.0.100"

    def test_standby_without_a_carrier_is_reported_and_gets_no_clients(self):
        self.start_fleet(3)
        first, unplugged, third = self.fleet
        cameras = [Camera(self, self.url("camera", "lobby"))]
        wait_for_frames(viewers := [Viewer(self, self.url("viewer", "lobby"))])

        configure(SWITCH, "link set f2 down")
        wait_for("the report", lambda: "no carrier" in first.mtxfleet("status"), 60, 1)
        for receiver in third, first:
            self.move()
            self.assertIs(self.holder(), receiver)
        wait_for_frames(viewers)
        self.assertEqual(harm(cameras, viewers)["disconnections"], 0)

        configure(SWITCH, "link set f2 up")
        wait_for("the end of the report", lambda: "balancer_impaired" not in problems(unplugged), 60, 1)


class Firewalls(NetworkCase):
    def test_lost_connection_is_reset_by_a_machine_that_had_it_before(self):
        self.start_fleet(2)
        for host in self.fleet:
            add_rule(host, "ct state invalid drop")
        camera = Camera(self, self.url("camera", "lobby"), frame_bytes=20_000)
        wait_for_frames([viewer := Viewer(self, self.url("viewer", "lobby"))])
        self.move()
        # The sequence numbers must leave the window that the first machine remembers.
        time.sleep(20)

        camera.stop()
        self.assertEqual(viewer.disconnections, 0)
        self.holder().link.unplug()
        wait_for("the reset", lambda: viewer.disconnections, 20)

    def test_short_drain_avoids_a_node_that_cannot_reach_the_camera(self):
        self.start_fleet(3)
        first, source = self.fleet[0], f"{self.subnet}254"
        self.mediamtx(source)
        camera = Camera(self, f"rtsp://{source}:8554/yard")
        wait_for("the camera", lambda: camera.is_connected)
        first.mtxfleet("camera", "add", "yard", f"rtsp://{source}:8554/yard")
        wait_for_frames([viewer := Viewer(self, self.url("viewer", "yard"))])

        for action in ["reject with tcp reset"] * 3 + ["drop"] * 3:
            # The camera may return to a node that has just entered service.
            time.sleep(10)
            owner = wait_for("the owner", lambda: first.owner("yard"))
            self.fleet.reverse()
            blocked = next(host for host in self.fleet if host.name != owner)
            rule = f"type filter hook output priority 0; ip daddr {source} tcp dport 8554 {action};"
            blocked.run(f"nft 'table inet test {{ chain out {{ {rule} }}; }}'")
            first.mtxfleet("drain", owner, "--within", "30s", "--wait")
            wait_for_frames([viewer])
            self.assertEqual((viewer.lost, viewer.disconnections), (0, 0), action)
            blocked.run(ALLOW_ALL)
            first.mtxfleet("undrain", owner)


class OfflineCamera(NetworkCase):
    def test_only_a_viewer_with_a_wrong_password_is_reported(self):
        self.start_fleet(1)
        wrong = re.sub(r":\w+@", ":wrong@", self.url("viewer", "mistyped"))
        plays(self.url("viewer", "offline"))
        time.sleep(5)

        def report():
            plays(self.url("viewer", "offline"))
            plays(wrong)
            return re.search(r"login_refused.*mistyped.*", self.fleet[0].mtxfleet("status"))

        self.assertNotIn("offline", wait_for("the report", report, 120, 5)[0])


class Setup(NetworkCase):
    def test_up_harms_no_host_and_passes_everything_on(self):
        self.enterContext(switch())
        first, second = self.fleet = [Namespaced(self, number) for number in (1, 2)]
        self.address = f"{self.subnet}100"
        self.assertIn("another host", first.try_up("--address", f"{self.subnet}254"))
        self.assertFalse((first.files / "machine.json").exists())

        first.up().interrupt()
        options = first.files / "balancer.conf"
        pem = self.directory / "site.pem"
        options.write_text(before := f"{options.read_text().strip()} --certificate {pem}\n")
        self.assertIn("certificate", first.try_up("--address", self.address))
        self.assertEqual(options.read_text(), before)
        self.assertNotIn(self.address, (first.files / "machine.json").read_text())

        shell(f"openssl req -x509 -nodes -newkey rsa:2048 -subj /CN=live.example -keyout {pem}.key -out {pem}")
        first.up("--address", self.address, "--router-id", "7")
        self.check_refused_joins(first, second)
        self.check_alike(second.join(first))

        add_rule(second, "tcp dport { 8554, 8782, 18888 } drop")
        wait_for("the closed port", lambda: f"no HLS at {second.address}:18888" in first.mtxfleet("status"), 90, 1)
        for port in "RTSP port", "TCP port 8782":
            wait_for(port, lambda port=port: f"a firewall blocks its {port}" in first.mtxfleet("status"), 90, 1)
        second.run(ALLOW_ALL)
        wait_for("the open ports", lambda: not {"balancer_impaired", "machines_differ"} & problems(first), 60, 1)

        for host in self.fleet:
            add_rule(host, DROP_VRRP)
        wait_for("the conflict", lambda: "address_conflict" in problems(first), 60, 1)

        first.mtxfleet("backup", backup := self.directory / "backup.json")
        for host in self.fleet:
            host.process.send_signal(signal.SIGKILL)
        wait_for("the end of the fleet", lambda: not any(host.has_processes() for host in self.fleet))
        restored = Namespaced(self, 3)
        restored.logins = first.logins
        self.check_alike(restored.up("--restore", backup))

    def check_refused_joins(self, first, second):
        invitation, file = first.mtxfleet("invite"), self.directory / "invitation"
        add_rule(second, DROP_VRRP)
        for text, error in (
            (invitation[:-30], "complete output|not valid TOML"),
            (re.sub("[0-9a-f]{64}", "0f" * 32, invitation), "cluster key is not the one"),
            (invitation, "ufw allow in to 224.0.0.18"),
        ):
            file.write_text(text)
            self.assertRegex(second.try_up("--join", file), error)
        for port in 8780, 9780:
            self.assertNotIn('"m2"', json.dumps(request(f"http://{first.address}:{port}/v1/balancers")[1]))
        second.run(ALLOW_ALL)

    def check_alike(self, host):
        self.assertEqual(router_id(host), "7")
        self.assertNotIn("was not copied", host.process.output())
        self.assertIn(f"https://{self.address}:8888/", host.process.output())
        self.assertEqual(json.loads((host.files / "machine.json").read_text())["address"], self.address)
        wait_for("HTTPS", lambda: host.tries(f"curl -fsk https://{host.logins['viewer']}@{host.address}:8888/"))


class MistypedAddress(NetworkCase):
    def test_it_is_refused_or_reported_and_can_be_corrected(self):
        self.enterContext(switch())
        first, second = self.fleet = [Namespaced(self, number) for number in (1, 2)]
        self.address, typo = f"{self.subnet}100", f"{self.subnet}10"
        second.join(first.up()).interrupt()
        first.interrupt()
        first.up("--address", self.address)
        refusal = second.try_up("--join", second.home / "invitation", "--address", typo, "--yes")
        self.assertIn(f"pass `--address {self.address}`", refusal)

        # In the foreground, a machine without an invitation cannot ask the fleet before it starts.
        second.up("--address", typo)
        advice = f"`mtxfleet up --address {self.address}`"
        wait_for("the report", lambda: advice in first.mtxfleet("status"), 60, 1)

        second.process.kill()
        wait_for("the processes to exit", lambda: not second.has_processes())
        self.assertIn("pass --yes", second.try_up("--address", self.address))
        self.assertIn(f"http://{self.address}:8780/", second.up("--address", self.address).process.output())
        wait_for("one address", lambda: not re.search(rf"{typo}\b", first.mtxfleet("status")), 60, 1)
        wait_for("gossip", lambda: all(count_active_machines(host) == 2 for host in self.fleet))
        # A balancer is active before it has reported that its machine can take the address.
        holder = self.holder()
        wait_for("a standby", lambda: holder.tries(f"{holder.program} drain {holder.name} --balancer --dry-run"))
        self.move()


class Leaving(NetworkCase):
    def test_failed_join_and_removed_machine_leave_nothing_behind(self):
        self.enterContext(switch())
        first, second = self.fleet = [Namespaced(self, number) for number in (1, 2)]
        user = {"user": "nvr", "pass": "secret", "ips": [second.address], "permissions": [{"action": "read"}]}
        (file := self.directory / "mediamtx.yml").write_text(json.dumps({"authInternalUsers": [user]}, indent=1))
        (invitation := self.directory / "invitation").write_text(first.up(file).mtxfleet("invite"))
        self.assertIn("give nvr other networks", second.try_up("--join", invitation))
        wait_for("one machine", lambda: "has 1 machine" in first.mtxfleet("status"), 30, 1)

        first.mtxfleet("user", "remove", "nvr")
        second.join(first).interrupt()
        self.assertIn(second.address, first.mtxfleet("settings", "show"))
        first.mtxfleet("backup", backup := self.directory / "backup.json")
        first.mtxfleet("forget", "m2")
        self.assertNotIn(second.address, first.mtxfleet("settings", "show"))

        first.mtxfleet("restore", backup, "--yes")
        self.assertNotIn(second.address, first.mtxfleet("settings", "show"))
        restored = Namespaced(self, 3)
        restored.logins = first.logins
        settings = restored.up("--restore", backup).mtxfleet("settings", "show")
        self.assertEqual([it.address in settings for it in (first, second, restored)], [False, False, True])

    def test_machines_whose_addresses_have_all_changed_can_join_again(self):
        self.enterContext(switch())
        first, second = self.fleet = [Namespaced(self, number) for number in (1, 2)]
        second.join(first.up())
        for host in self.fleet:
            host.process.kill()
        wait_for("the processes to exit", lambda: not any(host.has_processes() for host in self.fleet))
        for host in self.fleet:
            host.address += "0"
            host.run(f"ip address flush dev eth0 && ip address add {host.address}{self.mask} dev eth0")

        first.up().mtxfleet("user", "add", "anna", "--watch", "*")
        second.join(first)
        wait_for("the new user", lambda: "anna" in second.mtxfleet("user", "list"), 30, 1)


class OldRecordings(NetworkCase):
    def test_advised_import_on_another_machine_changes_no_user(self):
        self.start_fleet(2)
        second = self.fleet[1]
        (file := self.directory / "old.yml").write_text(
            "authInternalUsers: [{user: removed, pass: secret, permissions: [{action: read}]}]\n"
            f"paths: {{door: {{record: yes, recordPath: '{self.directory}/missing/%path/%s'}}}}\n"
        )
        advice = re.search(r"run `mtxfleet (import .*?)` there", second.mtxfleet("import", file, "--dry-run"))[1]
        command = advice.replace("FILE", str(file)).replace("DIRECTORY", str(self.directory))
        second.mtxfleet(*command.split(), "--yes")
        self.assertNotIn("removed", second.mtxfleet("user", "list"))


class CopiedMachine(NetworkCase):
    def test_original_stays_a_trusted_balancer(self):
        self.enterContext(switch())
        original, copy = self.fleet = [Namespaced(self, number) for number in (1, 2)]
        user = {"user": "nvr", "pass": "secret", "ips": [f"{self.subnet}0/25"], "permissions": [{"action": "read"}]}
        (file := self.directory / "mediamtx.yml").write_text(json.dumps({"authInternalUsers": [user]}, indent=1))
        original.up(file)
        for source in filter(Path.is_file, original.files.rglob("*")):
            (target := copy.files / source.relative_to(original.files)).parent.mkdir(parents=True, exist_ok=True)
            with contextlib.suppress(FileNotFoundError):
                target.write_bytes(source.read_bytes().replace(bytes(original.files), bytes(copy.files)))
                target.chmod(source.stat().st_mode)
        copy.name = original.name
        listed = re.search(r"(?m)^balancers = .*", copy.up().mtxfleet("settings", "show"))[0]
        self.assertIn(f'"{copy.address}/32"', listed)
        self.assertIn(f'"{original.address}/32"', listed)


class PinnedSource(NetworkCase):
    def test_join_asks_and_interrupts_it_briefly_and_a_restore_reports_it(self):
        self.enterContext(switch())
        first, second = self.fleet = [Namespaced(self, number) for number in (1, 2)]
        user = {"user": "nvr", "pass": "secret", "ips": [f"{self.subnet}254"], "permissions": [{"action": "read"}]}
        settings = {"authInternalUsers": [user], "paths": {"udp": {"source": "udp+mpegts://0.0.0.0:5555"}}}
        (file := self.directory / "mediamtx.yml").write_text(json.dumps(settings, indent=1))
        (invitation := self.directory / "invitation").write_text(first.up(file).mtxfleet("invite"))
        video = "-re -f lavfi -i testsrc2=size=160x90 -c:v libx264 -g 25 -f mpegts"
        self.spawn(*FFMPEG, *video.split(), f"udp://{first.address}:5555?pkt_size=1316")
        wait_for("the source", lambda: first.owner("udp"))
        self.spawn(*FFMPEG, *f"-rtsp_transport tcp -i rtsp://nvr:secret@{first.address}:8554/udp -f null -".split())

        self.assertIn("interrupts udp", second.try_up("--join", invitation))
        wait_for("one machine", lambda: "has 1 machine" in first.mtxfleet("status"), 30, 1)
        seconds = re.search(r"m1 is out of service after ([\d.]+) s", second.join(first).process.output())
        self.assertLess(float(seconds[1]), 120, second.process.output())
        wait_for("the source to return", lambda: first.owner("udp"))

        first.mtxfleet("backup", backup := self.directory / "backup.json")
        restored = Namespaced(self, 3).up("--restore", backup)
        wait_for("the report", lambda: "udp (pinned to m1)" in restored.mtxfleet("status"), 60, 1)


class Restoring(NetworkCase):
    def test_old_machine_finds_the_restored_fleet_at_the_floating_address(self):
        self.enterContext(switch())
        users = [{"user": name, "pass": "secret", "permissions": [{"action": "read"}]} for name in ("anna", "nvr")]
        users[1]["ips"] = [f"{self.subnet}0/25"]
        settings = {"authInternalUsers": users, "paths": {"door": {}}}
        (file := self.directory / "mediamtx.yml").write_text(json.dumps(settings, indent=1))
        old = Namespaced(self, 1).up(file, "--address", f"{self.subnet}100")
        self.assertIn("refuses stream names", old.mtxfleet("user", "add", "gate", "--publish", "gate"))
        old.mtxfleet("backup", backup := self.directory / "backup.json")
        old.mtxfleet("user", "remove", "anna")
        old.interrupt()

        restored = Namespaced(self, 2).up("--restore", backup)
        self.assertIn("anna", restored.mtxfleet("user", "list"))
        old.up()
        wait_for("the merge", lambda: "anna" not in restored.mtxfleet("user", "list"), 60, 1)
        wait_for("one fleet", lambda: count_active_machines(old) == count_active_machines(restored) == 2, 60, 1)

        # In the foreground, the old machine has added itself to the list if it found the fleet while it started.
        only_new = f'balancers = ["{restored.address}"]'
        file.write_text(re.sub(r"(?m)^balancers = .*", only_new, restored.mtxfleet("settings", "show")))
        restored.mtxfleet("settings", "edit", "--from", file)
        wait_for("its return to the list", lambda: "balancer m1 returned" in restored.mtxfleet("settings", "history"))
        self.assertRegex(restored.mtxfleet("settings", "show"), rf'(?m)^balancers = .*"{old.address}[/"]')
        # The machine is in the user's networks, but this client is not.
        playlist = f"http://{old.address}:8888/door/index.m3u8"
        wait_for("a refusal", lambda: request(playlist, login="nvr:secret")[0] == 401)


class ClientAddresses(NetworkCase):
    def test_running_fleet_starts_to_pass_them_on(self):
        self.start_fleet(2)
        first, second = self.fleet
        self.publish(self.url("camera", "door"))
        self.watch(self.url("viewer", "door"))
        wait_for("the camera", lambda: first.owner("door"))

        def edit(pattern, replacement, **expected):
            (file := self.directory / "settings.toml").write_text(
                re.sub(pattern, replacement, first.mtxfleet("settings", "show"), flags=re.MULTILINE)
            )
            return first.mtxfleet("settings", "edit", "--from", file, **expected)

        first.mtxfleet("backup", backup := self.directory / "backup.json")
        listed = f'[access]\nbalancers = ["{first.address}", "{second.address}"]'
        self.assertIn("run `mtxfleet up` again", edit(r"^\[access\]", listed))
        wait_for("the report", lambda: "m2 (hides client addresses" in first.mtxfleet("status"), 60, 1)
        # Without `apply`, m1 does not expect what this balancer is about to send.
        second.interrupt()
        self.assertIn("m1 applied its settings", second.up().process.output())
        first.interrupt()
        first.up()
        wait_for("no report", lambda: "machines_differ" not in problems(first), 60, 1)

        self.assertIn("refuse every client of m1, m2", edit(r"^balancers = .*", "", status=3))
        self.assertIn("refuse every client", first.mtxfleet("restore", backup, "--dry-run", status=3))
        edit(r'^name = "viewer"', f'name = "viewer"\nnetworks = ["{self.subnet}254"]')
        self.assertTrue(plays(self.url("viewer", "door")))

    def test_closed_output_does_not_stop_a_change(self):
        self.start_fleet(2)
        first = self.fleet[0]
        first.run(f"{first.program} status --watch | true")
        first.run(f"{first.program} drain --machine m2 | true", within=120)
        self.assertRegex(first.mtxfleet("status"), r"m2 +all +(drained|offline) ")

    def test_interrupted_join_returns_the_node_that_it_has_drained(self):
        self.start_fleet(1)
        first, second = self.fleet[0], Namespaced(self, 2)
        listed = f'[access]\nbalancers = ["{first.address}"]'
        (file := self.directory / "settings.toml").write_text(
            first.mtxfleet("settings", "show").replace("[access]", listed, 1)
        )
        first.mtxfleet("settings", "edit", "--from", file)
        first.interrupt()
        first.up()
        Camera(self, self.url("camera", "door"))
        wait_for_frames(viewers := [Viewer(self, self.url("viewer", "door"))])

        (invitation := second.home / "invitation").write_text(first.mtxfleet("invite"))
        second.try_up("--join", invitation, until="2/5")
        second.process.send_signal(signal.SIGINT)
        self.assertEqual(second.process.wait(150), 1)
        self.assertEqual(count_active_machines(first), 1, second.process.output())
        wait_for_frames(viewers)

    def test_first_address_of_a_machine_is_listed_too(self):
        self.enterContext(switch())
        first, second = self.fleet = [Namespaced(self, number) for number in (1, 2)]
        primaries = [host.address for host in self.fleet]
        for host in self.fleet:
            host.address += "5"
            host.run(f"ip address add {host.address}{self.mask} dev eth0")
        second.join(first.up())

        def is_listed(address):
            return re.search(rf'(?m)^balancers = .*"{address}[/"]', first.mtxfleet("settings", "show"))

        user = {"user": "any", "ips": [f"{self.subnet}0/25"], "permissions": [{"action": "read"}]}
        (file := self.directory / "mediamtx.yml").write_text(json.dumps({"authInternalUsers": [user]}, indent=1))
        self.assertIn(f'"{primaries[1]}/32"', first.mtxfleet("import", file, "--yes"))

        only_advertised = f'balancers = ["{first.address}", "{second.address}"]'
        file.write_text(re.sub(r"(?m)^balancers = .*", only_advertised, first.mtxfleet("settings", "show")))
        first.mtxfleet("settings", "edit", "--from", file)
        wait_for("the first addresses", lambda: all(map(is_listed, primaries)), 60, 1)

        second.interrupt()
        first.mtxfleet("forget", "m2")
        self.assertEqual([bool(is_listed(it)) for it in (*primaries, second.address)], [True, False, False])


class OneWay(NetworkCase):
    def test_machine_that_receives_nothing_is_dead_and_refuses_writes(self):
        self.start_fleet(3)
        first, second, third = self.fleet
        token = {"Authorization": f"Bearer {(first.files / 'http.token').read_text().strip()}"}
        history = first.mtxfleet("settings", "history")
        add_rule(first, f"ip saddr {{ {second.address}, {third.address} }} drop")
        # Gossip has not noticed anything yet.
        status = request(f"http://{first.address}:8780/v3/config/paths/add/door", "POST", {}, headers=token)[0]
        self.assertEqual((status, first.mtxfleet("settings", "history")), (503, history))
        wait_for("the report", lambda: "node_dead" in problems(second), 90, 1)
        first.run(ALLOW_ALL)
        wait_for("its return", lambda: "node_dead" not in problems(second), 90, 1)


isolate()
main()
