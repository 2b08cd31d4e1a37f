"""Runs kubectl and Helm against one namespace of the cluster under test, and starts the clients in it."""

import base64
import collections
import functools
import json
import subprocess
import time
from pathlib import Path

from tests.lab import waiting

HERE = Path(__file__).parent
CHART = HERE.parent.parent / "packaging/helm/mtxfleet"
RELEASE = "mtxfleet"
ROLES = ("ingestion", "distribution")
COMPONENTS = (*ROLES, "balancer")
TIMEOUT = 300

# The namespace enforces the `restricted` Pod Security Standard, which the test's own pods must pass too.
RESTRICTED = {
    "runAsUser": 999,
    "runAsNonRoot": True,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}


# Each poll runs kubectl.
wait_for = functools.partial(waiting.wait_for, within=TIMEOUT, every=1)


def environment(**variables):
    return [{"name": name, "value": str(value)} for name, value in variables.items()]


# The pods must never use the identity of a cloud machine that runs the test.
NO_METADATA = environment(AWS_EC2_METADATA_DISABLED="true")


class Cluster:
    def __init__(self, options):
        self.options = options
        self.flags = [f"--kubeconfig={options.kubeconfig}", f"--namespace={options.namespace}"]

    def run(self, program, *arguments, stdin=None, check=True):
        """Returns the output. With `check=False`, it includes the error output and a failure is not raised."""
        command = [program, *self.flags, *arguments]
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=2 * TIMEOUT, check=False)
        if check and done.returncode != 0:
            raise RuntimeError(f"{' '.join(command)} failed:\n{done.stdout}{done.stderr}")
        return done.stdout if check else done.stdout + done.stderr

    def kubectl(self, *arguments, **options):
        return self.run("kubectl", *arguments, **options)

    def create(self, kind, name, api_version="v1", labels=None, **fields):
        manifest = {"apiVersion": api_version, "kind": kind, "metadata": {"name": name, "labels": labels}, **fields}
        self.kubectl("create", "--filename=-", stdin=json.dumps(manifest))

    def create_namespace(self):
        """Fails if the namespace exists, so that the test never deletes one that it did not create."""
        self.create("Namespace", self.options.namespace, labels={"pod-security.kubernetes.io/enforce": "restricted"})
        self.create(
            "ConfigMap",
            "load",
            data={file.name: file.read_text() for file in (HERE / "load.py", HERE.parent / "lab/rtsp.py")},
        )
        wait_for("the default service account", lambda: "default" in self.kubectl("get", "serviceaccounts"))

    def base_values(self) -> dict:
        repository, tag = self.options.image.rsplit(":", 1)
        return {
            "image": {"repository": repository, "tag": tag},
            "redis": {"image": self.options.redis_image},
            "nodes": {"extraEnv": NO_METADATA},
        }

    def helm(self, command: str, values: dict, *flags: str, chart: str = str(CHART)) -> str:
        own = [f"--values={self.options.values}"] if self.options.values else []
        earlier = ["--reuse-values"] if command == "upgrade" else own
        return self.run("helm", command, RELEASE, chart, *earlier, *flags, "--values=-", stdin=json.dumps(values))

    def in_agent(self, *command: str, check: bool = True) -> str:
        return self.kubectl("exec", self.pod_names("ingestion")[0], "--container=agent", "--", *command, check=check)

    def mtxfleet(self, *arguments, check=True):
        return self.in_agent("mtxfleet", *arguments, check=check)

    def problems(self) -> dict[str, dict]:
        """Returns the problems that `mtxfleet status` reports, by ID. Its exit code is not 0 if there are any."""
        status, _ = json.JSONDecoder().raw_decode(self.mtxfleet("status", "--check", "--json", check=False))
        return {problem["problem"]: problem for problem in status["problems"]}

    def credentials(self) -> dict[str, str]:
        secret = json.loads(self.kubectl("get", "secret", f"{RELEASE}-credentials", "--output=json"))
        return {key: base64.b64decode(value).decode() for key, value in secret["data"].items()}

    def credential(self, key):
        return self.credentials()[key]

    def set_credential(self, key: str, value: str) -> None:
        self.kubectl("patch", "secret", f"{RELEASE}-credentials", "--patch", json.dumps({"stringData": {key: value}}))

    def refresh_secrets(self) -> None:
        """Changes the pods, which makes the kubelet update their Secrets without its usual delay."""
        self.kubectl("annotate", "pods", "--selector=mtxfleet.io/node", "--overwrite", f"at={time.time()}", check=False)

    def scale(self, component: str, replicas: int) -> None:
        self.kubectl("scale", f"deployment/{RELEASE}-{component}", f"--replicas={replicas}")

    def pods(self, component):
        """Returns the component's pods, oldest first, including terminating ones."""
        listed = self.kubectl("get", "pods", f"--selector=app.kubernetes.io/component={component}", "--output=json")
        return sorted(json.loads(listed)["items"], key=lambda pod: pod["metadata"]["creationTimestamp"])

    def pod_names(self, *components):
        return [pod["metadata"]["name"] for component in components for pod in self.pods(component)]

    def replicas(self, component):
        return int(self.kubectl("get", "deployment", f"{RELEASE}-{component}", "--output=jsonpath={.spec.replicas}"))

    def wait_until_stable(self, *components):
        """Waits until the rollouts have finished and no pod is terminating."""
        for component in components:
            self.kubectl("rollout", "status", f"deployment/{RELEASE}-{component}", f"--timeout={TIMEOUT}s")
            wait_for(f"old {component} pods to end", lambda c=component: len(self.pods(c)) == self.replicas(c))

    def discard_pods(self) -> None:
        """Removes the pods of deleted Deployments without waiting for their drains."""
        selector = f"--selector=app.kubernetes.io/instance={RELEASE}"
        wait_for("the ReplicaSets to be deleted", lambda: not self.kubectl("get", "replicasets", selector, "-oname"))
        self.kubectl("delete", "pods", selector, "--force", "--grace-period=0", "--ignore-not-found")

    def discard_release(self) -> None:
        self.run("helm", "uninstall", RELEASE, "--ignore-not-found")
        self.discard_pods()
        self.wait_until_uninstalled()

    def wait_until_uninstalled(self):
        kinds = "all,secrets,configmaps,serviceaccounts,roles,rolebindings,poddisruptionbudgets,networkpolicies"
        wait_for("the release's objects to be deleted", lambda: RELEASE not in self.kubectl("get", kinds, "-oname"))


class Load:
    """A pod that runs load.py. Its workers are readers of `mtxfleet relay`, which uses the worker library."""

    def __init__(self, cluster, name, publish_url, viewer_url, workers):
        self.cluster, self.name, options = cluster, name, cluster.options
        clients = {
            "name": "clients",
            "image": options.client_image,
            "command": ["python3", "/load/load.py"],
            "env": environment(
                PUBLISH_URL=publish_url,
                VIEWER_URL=viewer_url,
                WORKER_URL="rtsp://127.0.0.1:8654",
                CAMERAS=options.cameras,
                VIEWERS=options.viewers,
                WORKERS=workers,
            ),
            "volumeMounts": [{"name": "load", "mountPath": "/load"}],
            "readinessProbe": {"tcpSocket": {"port": 8000}, "periodSeconds": 1},
        }
        containers = [clients]
        if workers:
            agents = f"--agents=http://{RELEASE}-agents:8780"
            command = ["mtxfleet", "relay", f"--cluster={RELEASE}", agents, "--metrics=[::]:9101"]
            env = environment(MTXFLEET_UPSTREAM=viewer_url, MTXFLEET_WORKER_TOKEN=cluster.credential("worker.token"))
            containers.append({"name": "relay", "image": options.image, "command": command, "env": env})
        # Without a CPU request, the clients would be the first to stall on a busy node.
        resources = {"requests": {"cpu": "100m"}}
        common = {"imagePullPolicy": "IfNotPresent", "securityContext": RESTRICTED, "resources": resources}
        spec = {
            "containers": [{**container, **common} for container in containers],
            "volumes": [{"name": "load", "configMap": {"name": "load"}}],
            "terminationGracePeriodSeconds": 1,
        }
        cluster.create("Pod", name, labels={"app": name}, spec=spec)
        cluster.kubectl("wait", f"pod/{name}", "--for=condition=Ready", f"--timeout={TIMEOUT}s")

    def get(self, path, port=8000):
        pod = f"/api/v1/namespaces/{self.cluster.options.namespace}/pods/{self.name}:{port}"
        return self.cluster.kubectl("get", f"--raw={pod}/proxy{path}")

    def stats(self):
        return json.loads(self.get("/stats"))

    def collect(self):
        """Waits until every reader receives current frames. Returns the counters by kind of client since the last call."""
        totals = collections.defaultdict(collections.Counter)

        def has_caught_up():
            stats = self.stats()
            for kind, counters in stats["counters"].items():
                pause = max(totals[kind]["longest_pause"], counters.pop("longest_pause", 0))
                totals[kind].update(counters)
                totals[kind]["longest_pause"] = pause
            return stats["behind"] == 0

        wait_for("all readers to receive current frames", has_caught_up)
        return totals

    def stop(self):
        self.cluster.kubectl("delete", "pod", self.name, "--ignore-not-found")
