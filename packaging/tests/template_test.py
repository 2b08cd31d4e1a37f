"""What template and units must say for the fleet's code, and for its users' secrets: read as text, in no time."""

import math
import os
import re
import subprocess
import tempfile
import unittest
from pathlib import Path

ROOT = Path(__file__).parent.parent.parent
TEMPLATE = (ROOT / "packaging/aws/fleet.yaml").read_text()

SYSTEMCTL = """#!/bin/sh
case "$*" in
    "is-enabled $MASKED") echo masked; exit 1 ;;
    *"$MASKED"*) exit 1 ;;
    *) echo "$*" ;;
esac
"""
"""It says what it does, and refuses whatever is asked for a masked unit."""


def resource(name: str) -> str:
    """Its lines in the template."""
    found = re.search(rf"^  {name}:\n((?:    .*\n|\n)+)", TEMPLATE, re.MULTILINE)
    assert found, f"the template has no {name}"
    return found[1]


def all_resources() -> dict[str, str]:
    """By name."""
    _, rest = TEMPLATE.split("\nResources:\n")
    return {name: resource(name) for name in re.findall(r"^  (\w+):\n    Type: ", rest, re.MULTILINE)}


def constant(name: str, file: str) -> str:
    """A text that the agent's code for AWS goes by."""
    found = re.search(rf'const {name}: &str = "(.+)";', (ROOT / "agent/cloud/aws/src" / file).read_text())
    assert found, f"{file} has no {name}"
    return found[1]


def resources(kind: str) -> dict[str, str]:
    """All of this kind, by name."""
    names = re.findall(rf"^  (\w+):\n    Type: {kind}\n", TEMPLATE, re.MULTILINE)
    assert names, f"the template has no {kind}"
    return {name: resource(name) for name in names}


class WarmMachine:
    """A machine that was set up in the warm pool, as far as the commands of its user data go."""

    def __init__(self, folder: Path, machine: str) -> None:
        self.etc, self.state, self.secret = folder / "etc", folder / "state", folder / "secret"
        programs = {"mtxfleet": f'#!/bin/sh\ncat "{self.secret}"\n', "sleep": "#!/bin/sh\n"}
        for path in (self.etc, self.state, folder / "bin"):
            path.mkdir()
        for name, text in programs.items():
            (folder / "bin" / name).write_text(text)
            (folder / "bin" / name).chmod(0o755)
        for name in ("agent.toml", "cluster.key"):
            (self.etc / name).touch()
        _, commands = machine.split("bootcmd:\n              - |\n")
        commands = commands.replace("/etc/mtxfleet", str(self.etc)).replace("/var/lib/mtxfleet", str(self.state))
        self._commands = commands.replace("${Settings}", "arn")
        self._environment = {"PATH": f"{folder / 'bin'}:{os.environ['PATH']}"}

    def boot(self) -> list[str]:
        """The files that it is set up with then."""
        subprocess.run(["sh", "-c", self._commands], env=self._environment, stderr=subprocess.DEVNULL, check=False)
        return sorted(path.name for path in self.etc.iterdir())


class Template(unittest.TestCase):
    """For AWS."""

    def test_agents_find_their_groups_and_answer_their_hooks(self) -> None:
        cluster, role, ours = (
            constant("CLUSTER", "groups.rs"),
            constant("ROLE", "groups.rs"),
            constant("OURS", "hooks.rs"),
        )
        for name, value in (("IngestionNodes", "ingestion"), ("DistributionNodes", "distribution")):
            group = resource(name)
            self.assertIn(f"{{ Key: {cluster}, Value: !Ref AWS::StackName, PropagateAtLaunch: true }}", group)
            self.assertIn(f"{{ Key: {role}, Value: {value}, PropagateAtLaunch: true }}", group)
            hooks = re.findall(
                r"LifecycleHookName: (\S+)\n +LifecycleTransition: autoscaling:EC2_INSTANCE_(\S+)", group
            )
            self.assertEqual([transition for _, transition in hooks], ["LAUNCHING", "TERMINATING"])
            self.assertTrue(all(hook.startswith(ours) for hook, _ in hooks), hooks)
        self.assertIn(f"aws:ResourceTag/{cluster}: !Ref AWS::StackName", resource("RightsOfNodes"))

    def test_redis_deletes_no_lease_for_want_of_memory(self) -> None:
        self.assertIn("maxmemory-policy: noeviction", resource("RedisParameters"))
        self.assertIn("CacheParameterGroupName: !Ref RedisParameters", resource("Redis"))

    def test_one_redis_may_be_away_and_the_other_elects_all_the_same(self) -> None:
        servers = re.search(r"NumCacheClusters: (\d+)", resource("Redis"))
        assert servers is not None
        replicas = re.search(r"wait_replicas = (\d+)", TEMPLATE)
        self.assertLess(int(replicas.group(1)) if replicas else 0, int(servers.group(1)) - 1)

    def test_a_player_stays_with_its_balancer_where_that_counts(self) -> None:
        self.assertIn('{ Key: stickiness.enabled, Value: "true" }', resource("HlsTargets"))
        self.assertIn("{ Key: stickiness.type, Value: source_ip }", resource("HlsTargets"))
        self.assertNotIn("stickiness", resource("WhepTargets"))

    def test_a_group_ends_no_machine_of_its_own_choice_and_an_update_leaves_its_size(self) -> None:
        for role in ("Ingestion", "Distribution"):
            group, targets = resource(f"{role}Nodes"), resource(f"{role}Targets")
            self.assertNotIn("  DesiredCapacity:", group)
            self.assertIn("NewInstancesProtectedFromScaleIn: true", group)
            self.assertIn("HealthCheckType: EC2", group)
            self.assertIn("HealthCheckProtocol: TCP", targets)

    def test_redis_is_asked_through_tls(self) -> None:
        self.assertIn("TransitEncryptionEnabled: true", resource("Redis"))
        self.assertIn('url = "rediss://', resource("Settings"))

    def test_a_machine_is_set_up_anew_at_each_boot_until_it_is_a_node(self) -> None:
        for role in ("ingestion", "distribution"):
            with tempfile.TemporaryDirectory() as folder:
                machine = WarmMachine(Path(folder), resource(f"{role.capitalize()}Machine"))
                self.assertEqual(machine.boot(), ["agent.toml", "cluster.key"], "its secret cannot be had now")
                machine.secret.write_text("[access]")
                self.assertEqual(machine.boot(), ["init.toml"])
                self.assertEqual((machine.etc / "init.toml").read_text(), f'role = "{role}"\n[access]\n')
                (machine.etc / "agent.toml").touch()
                (machine.state / "generation").touch()
                self.assertEqual(machine.boot(), ["agent.toml", "init.toml"])

    def test_nodes_take_each_other_out_of_no_target_group_of_the_other_role(self) -> None:
        self.assertNotIn("RegisterTargets", resource("RightsOfNodes"))
        self.assertNotIn("!Ref DistributionTargets", resource("Role"))
        self.assertNotIn("!Ref IngestionTargets", resource("DistributionRole"))

    def test_a_network_that_is_there_gets_nothing_of_its_own_and_no_address(self) -> None:
        own = {name for name, text in all_resources().items() if "    Condition: HasOwnNetwork\n" in text}
        addresses = set(resources("AWS::EC2::EIP"))
        for name, text in all_resources().items():
            if name in own | addresses:
                continue
            # Each of these stands in a choice, or is waited for where it is there.
            chosen = re.sub(r"!If \[HasOwnNetwork, (\[.*?\]|!Ref \w+), ", "", text)
            chosen = re.sub(r"!If\n +- (HasFixedAddresses|HasOwnNetwork)\n( +- .*\n)+", "", chosen)
            named = set(re.findall(r"(?:!Ref |!GetAtt )(\w+)", chosen)) & (own | addresses)
            self.assertEqual(named, set(), name)
        for name in addresses:
            self.assertIn("Condition: HasFixedAddresses", resource(name))

    def test_machines_need_no_key_and_no_tags_in_their_metadata_and_their_disks_are_encrypted(self) -> None:
        for name, machine in resources("AWS::EC2::LaunchTemplate").items():
            self.assertIn("KeyName: !If [HasKey, !Ref KeyName, !Ref AWS::NoValue]", machine, name)
            self.assertIn("MetadataOptions: { HttpTokens: required }", machine, name)
            self.assertIn("VolumeType: gp3, Encrypted: true", machine, name)
            self.assertIn("content: GROUP=${Logs}", machine, name)

    def test_every_role_keeps_to_the_boundary_and_lets_operators_in(self) -> None:
        for name, role in resources("AWS::IAM::Role").items():
            self.assertIn("PermissionsBoundary: !If [HasBoundary, !Ref PermissionsBoundary, !Ref AWS::NoValue]", role)
            self.assertIn("ManagedPolicyArns: [!Ref RightsOfMachines", role, name)
        self.assertIn("ssmmessages:OpenDataChannel", resource("RightsOfMachines"))

    def test_there_may_be_as_many_nodes_as_the_cameras_and_readers_need(self) -> None:
        for role, metric in (("Ingestion", "Cameras"), ("Distribution", "Readers")):
            policy = (ROOT / f"leader/src/{role.lower()}_orchestrator.rs").read_text()
            figure = re.search(rf"Metric::{metric}, per_node: ([0-9.]+)", policy)
            headroom, spare = (re.search(rf"{key}: ([0-9.]+),", policy) for key in ("headroom", "spare"))
            assert figure and headroom and spare
            sizes = re.search(rf"^  {role}:\n((?:    .*\n)+)", TEMPLATE, re.MULTILINE)
            assert sizes
            rows = re.findall(r'"(\d+)": \{ Max: (\d+), Most: (\d+)\b', sizes[1])
            allowed = re.search(rf"^  {metric}:\n(?:    .*\n)*?    AllowedValues: \[(.*)\]", TEMPLATE, re.MULTILINE)
            assert allowed
            self.assertEqual([load for load, _, _ in rows], allowed[1].split(", "))
            for load, most, machines in rows:
                needed = math.ceil(int(load) * (1 + float(headroom[1])) / float(figure[1]) + float(spare[1]))
                self.assertIn(int(most), range(math.ceil(needed * 1.2), needed * 2), f"{role} for {load}")
                self.assertEqual(int(machines), int(most) + 1)

    def test_cameras_come_through_balancers_of_which_one_may_fail(self) -> None:
        self.assertRegex(TEMPLATE, r'\n  CameraBalancers:\n.*\n    Default: "yes"\n')
        self.assertIn("TargetGroupARNs: [!Ref IngestionTargets]", resource("CameraBalancerGroup"))
        for name in ("IngestionNodes", "Role"):
            self.assertIn("!If [HasCameraBalancers, !Ref AWS::NoValue, !Ref IngestionTargets]", resource(name))
        rules = [text for text in all_resources().values() if "SourceSecurityGroupId: !Ref AtCameraBalancers\n" in text]
        self.assertEqual(re.findall(r"ToPort: (\d+)", "".join(rules)), ["8554", "8322", "8780", "8790"])
        rows = re.findall(r'"(\d+)": \{.* Balancers: (\d+),', TEMPLATE)
        self.assertEqual([int(cameras) <= 100 * (int(balancers) - 1) for cameras, balancers in rows], [True] * 5)

    def test_balancers_get_the_token_for_recordings_and_no_other_secret(self) -> None:
        self.assertEqual(re.findall(r"Resource: (!Ref \w+)", resource("BalancerRole")), ["!Ref WorkerToken"])
        for name in ("CameraBalancerMachine", "ReaderBalancerMachine"):
            self.assertIn("mtxfleet secret ${WorkerToken}", resource(name))
            self.assertIn("-m 640 /dev/stdin /etc/mtxfleet-lb/worker.token", resource(name))

    def test_only_ingestion_nodes_write_the_archive(self) -> None:
        self.assertIn("!GetAtt Profile.Arn", resource("IngestionMachine"))
        self.assertIn("!GetAtt DistributionProfile.Arn", resource("DistributionMachine"))
        self.assertIn("s3:PutObject", resource("Role"))
        for rights in ("DistributionRole", "RightsOfNodes"):
            self.assertNotIn("s3:PutObject", resource(rights))

    def test_parts_of_an_upload_that_nobody_ends_are_not_paid_for_for_ever(self) -> None:
        self.assertIn("AbortIncompleteMultipartUpload: { DaysAfterInitiation: 1 }", resource("Archive"))

    def test_workers_reach_streams_and_agents_and_nothing_else(self) -> None:
        self.assertRegex(TEMPLATE, r"\n  Workers:\n.*\n    Value: !Ref AtWorkers\n")
        rules = [
            rule for rule in re.split(r"\n(?=  \w+:\n)", TEMPLATE) if "SourceSecurityGroupId: !Ref AtWorkers" in rule
        ]
        ports = [re.findall(r"(?:From|To)Port: (\d+)", rule) for rule in rules]
        self.assertEqual(ports, [["8554"] * 2, ["8780"] * 2])


class Units(unittest.TestCase):
    """Of systemd."""

    def test_mediamtx_cannot_ask_for_the_credentials_of_its_machine(self) -> None:
        unit = (ROOT / "packaging/systemd/mediamtx.service").read_text()
        self.assertIn("\nIPAddressDeny=169.254.169.254 fd00:ec2::254\n", unit)

    def test_the_package_enables_restarts_and_ends_each_unit_in_which_the_program_goes_on(self) -> None:
        scripts = "".join((ROOT / "packaging/debian" / name).read_text() for name in ("postinst", "prerm"))
        scripts = scripts.replace("\\\n", "")
        for file in (ROOT / "packaging/systemd").glob("mtxfleet*.service"):
            unit = file.read_text()
            if "\nRestart=" in unit:
                for verb in ["try-restart", "(stop|kill)"] + ["enable"] * ("[Install]" in unit):
                    self.assertTrue(re.search(f" {verb} .*{file.name}", scripts), f"{verb} {file.name}")

    def test_a_unit_that_is_masked_keeps_the_package_from_nothing_else(self) -> None:
        for masked in ("mtxfleet-logs.service", "mtxfleet-lb.service", "mediamtx-restart.path"):
            with tempfile.TemporaryDirectory() as folder:
                script = (ROOT / "packaging/debian/postinst").read_text()
                script = script.replace("/run/systemd/system", folder).replace("/etc/", f"{folder}/")
                for name in ("systemd-sysusers", "chown", "chmod", "systemctl"):
                    (Path(folder) / name).write_text(SYSTEMCTL if name == "systemctl" else "#!/bin/sh\n")
                    (Path(folder) / name).chmod(0o755)
                command, environment = ["/bin/sh", "-c", script, "-", "configure"], {"PATH": folder, "MASKED": masked}
                done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
                self.assertEqual(done.returncode, 0, masked)
                for verb in ("enable", "try-restart"):
                    self.assertRegex(done.stdout, f"{verb} .*mtxfleet.service")


if __name__ == "__main__":
    unittest.main()
