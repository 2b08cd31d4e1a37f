#!/usr/bin/env python3
"""Installs the Helm chart in a new namespace of a real cluster, disrupts it, and counts the frames that clients lose.

`make k8s-test` runs this. The images must be available in the cluster. The exit code is 1 if a goal is missed.
"""

import argparse
import collections
import json
import re
import subprocess
import sys
import time

from tests.kubernetes import advice, guide, platforms, releases, storage
from tests.kubernetes.cluster import (
    NO_METADATA,
    RELEASE,
    RESTRICTED,
    ROLES,
    TIMEOUT,
    Cluster,
    Load,
    environment,
    wait_for,
)

POD_NAME = rf"{RELEASE}-(?:ingestion|distribution)-\w+-\w+"
FIRST_FRAME_GOAL = 60
RELIEF_GOAL = 30


class Test:
    """The state of a run, and the disruptions. A scenario raises an error or calls `report` with its result."""

    def __init__(self, options):
        self.options, self.cluster, self.results, self.load = options, Cluster(options), [], None
        self.skipped: list[str] = []

    def report(self, event, passed, details):
        self.results.append({"event": event, "passed": passed, "details": details})
        print(f"{time.strftime('%T')} {'ok  ' if passed else 'FAIL'} {event}: {details}", flush=True)

    def skip(self, what: str, option: str) -> None:
        self.skipped.append(f"SKIPPED {what}: it needs {option}")

    def report_reconnections(self, event: str) -> None:
        """Waits for a rollout of the balancers. A connection ends with its balancer, but that should happen only once."""
        self.cluster.wait_until_stable("balancer")
        totals = self.report_frames(event, lossless=(), connected=())
        count = totals["camera"]["disconnects"] + totals["viewer"]["disconnects"]
        clients = self.options.cameras + self.options.viewers
        self.report("reconnections in that rollout", count == clients, f"{count} for {clients} clients")

    def report_frames(self, event, lossless=("viewer", "worker"), connected=("camera", "viewer", "worker"), load=None):
        """Reports the clients' counters since the previous report, and checks those of the given kinds of client."""
        totals = (load or self.load).collect()
        faults = sum(totals[kind][name] for kind in lossless for name in ("lost", "damaged", "repeated"))
        faults += sum(totals[kind]["disconnects"] for kind in connected)
        details = [f"{totals['camera']['disconnects']} camera disconnects"]
        for kind in ("viewer", "worker"):
            if (counters := totals[kind])["frames"]:
                names = ("frames", "lost", "damaged", "repeated", "disconnects")
                counts = ", ".join(f"{counters[name]} {name}" for name in names)
                details.append(f"{kind}s: {counts}, longest pause {counters['longest_pause']} s")
        self.report(event, faults == 0 and totals["viewer"]["frames"] > 0, "; ".join(details))
        return totals

    def install(self):
        cluster = self.cluster
        # The agents reach the API server through the load pod, so that the test can cut them off in any cluster.
        cluster.create(
            "Service",
            "load",
            spec={"selector": {"app": "load"}, "ports": [{"name": "api", "port": 6443}, {"name": "s3", "port": 9000}]},
        )
        proxy = cluster.kubectl("get", "service", "load", "--output=jsonpath={.spec.clusterIP}")
        values = cluster.base_values()
        values["nodes"] |= {
            "hostAliases": [{"ip": proxy, "hostnames": ["kubernetes.default.svc"]}],
            "config": {"kubernetes": {"api_url": "https://kubernetes.default.svc:6443"}},
        }
        begin = time.monotonic()
        cluster.helm("install", values)
        publish_url = f"rtsp://camera:{cluster.credential('camera.password')}@{RELEASE}:8554"
        viewer_url = f"rtsp://viewer:{cluster.credential('viewer.password')}@{RELEASE}:9554"
        self.load = Load(cluster, "load", publish_url, viewer_url, self.options.workers)
        wait_for("the first frame", lambda: self.load.stats()["counters"].get("viewer", {}).get("frames"))
        seconds = time.monotonic() - begin
        self.report("helm install until the first frame", seconds <= FIRST_FRAME_GOAL, f"{seconds:.0f} s")
        cluster.wait_until_stable(*ROLES, "balancer")
        self.load.collect()

    def disrupt(self, count, action, check=lambda _: None):
        """Applies `action` to the oldest pod of alternating roles. That pod has had the most time to get clients."""
        for repetition in range(count):
            role = ROLES[repetition % 2]
            pod = self.cluster.pod_names(role)[0]
            action(role, pod)
            wait_for(f"{pod} to end", lambda role=role, pod=pod: pod not in self.cluster.pod_names(role))
            self.cluster.wait_until_stable(role)
            check(role)

    def delete(self):
        self.disrupt(self.options.repeat, lambda _, pod: self.cluster.kubectl("delete", "pod", pod, "--wait=false"))
        self.report_frames(f"{self.options.repeat} pod deletions")

    def evict(self):
        def evict(_, pod):
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
            path = f"/api/v1/namespaces/{self.options.namespace}/pods/{pod}/eviction"
            self.cluster.kubectl("create", f"--raw={path}", "--filename=-", stdin=json.dumps(eviction))

        self.disrupt(self.options.repeat, evict)
        self.report_frames(f"{self.options.repeat} evictions")

    def rollout(self):
        for _ in range(self.options.repeat):
            self.cluster.kubectl("rollout", "restart", *(f"deployment/{RELEASE}-{role}" for role in ROLES))
            self.cluster.wait_until_stable(*ROLES)
        self.report_frames(f"{self.options.repeat} rollouts of both roles")
        members = json.loads(self.cluster.mtxfleet("status", "--json", check=False))
        listed = set(re.findall(POD_NAME, json.dumps(members)))
        gone = listed - set(self.cluster.pod_names(*ROLES))
        self.report("member list after the rollouts", not gone, f"{len(gone)} deleted pods are listed")

    def scale(self):
        for replicas in (3, 1, 2):
            self.cluster.kubectl("scale", f"--replicas={replicas}", *(f"deployment/{RELEASE}-{r}" for r in ROLES))
            self.cluster.helm("upgrade", {})
            self.cluster.wait_until_stable(*ROLES)
            if (found := [self.cluster.replicas(role) for role in ROLES]) != [replicas] * len(ROLES):
                raise RuntimeError(f"helm upgrade changed {replicas} replicas to {found}")
        self.report_frames("kubectl scale to 3, 1 and 2 replicas")

    def force(self):
        def reported_loss():
            metrics = self.load.get("/metrics", port=9101) if self.options.workers else ""
            # A gap is reported in packets if their sequence numbers are known, and otherwise in frames.
            counts = re.findall(r"(?m)^mtxfleet_worker_(?:missed_frames|lost_packets)_total\S* (\S+)", metrics)
            return sum(map(float, counts))

        def find_deleted_owners(role):
            newest = self.cluster.pod_names(role)[-1]
            streams = self.cluster.kubectl("exec", newest, "--container=agent", "--", "mtxfleet", "streams")
            stale.update(set(re.findall(POD_NAME, streams)) - set(self.cluster.pod_names(*ROLES)))

        before, stale = reported_loss(), set()
        kill = ("delete", "pod", "--force", "--grace-period=0")
        self.disrupt(self.options.forced, lambda _, pod: self.cluster.kubectl(*kill, pod), find_deleted_owners)
        self.report("streams as new pods list them", not stale, f"{len(stale)} deleted pods are named")
        totals = self.report_frames(f"{self.options.forced} forced deletions", lossless=("viewer",))
        lost, reported = totals["worker"]["lost"], reported_loss() - before
        self.report(
            "workers in forced deletions",
            reported >= lost,
            f"{lost} frames lost, {reported:.0f} frames or packets reported as missing",
        )

    def settings(self):
        cluster = self.cluster
        pods = cluster.pod_names(*ROLES, "balancer")
        cluster.mtxfleet("user", "add", "by-command", "--watch", "*")
        begin = time.monotonic()
        cluster.helm("upgrade", {"settings": {"users": [{"name": "by-values", "password": "x", "watch": ["*"]}]}})
        wait_for("the declared user", lambda: "by-values" in cluster.mtxfleet("user", "list"))
        seconds, restarted = time.monotonic() - begin, set(pods) - set(cluster.pod_names(*ROLES, "balancer"))
        self.report("new user by helm upgrade", not restarted, f"{seconds:.0f} s, {len(restarted)} pods restarted")
        refusal = cluster.mtxfleet("user", "remove", "by-values", check=False)
        self.report("removal of a declared user", "is declared" in refusal, refusal.splitlines()[0])
        self.report_frames("changes of the settings")

        cluster.kubectl("delete", "pods", "--selector=mtxfleet.io/node", "--force", "--grace-period=0")
        cluster.wait_until_stable(*ROLES)
        users = cluster.mtxfleet("user", "list")
        kept = [name for name in ("by-command", "by-values") if name in users]
        self.report("loss of all node pods", len(kept) == 2, f"users that remain: {', '.join(kept)}")
        self.load.collect()

    def hls(self):
        script = (
            "import sys, urllib.request as http\n"
            "client = http.build_opener(http.HTTPCookieProcessor())\n"
            "client.addheaders = [('Authorization', 'Basic ' + http.base64.b64encode(sys.argv[1].encode()).decode())]\n"
            f"base = 'http://{RELEASE}:9888/cam0/'\n"
            "last = lambda path: [l for l in client.open(base + path).read().decode().split() if l[0] != '#'][-1]\n"
            "print(len(client.open(base + last(last('index.m3u8'))).read()))\n"
        )
        credentials = f"viewer:{self.cluster.credential('viewer.password')}"
        size = int(self.cluster.kubectl("exec", "load", "-c", "clients", "--", "python3", "-c", script, credentials))
        self.report("HLS through the Service", size > 0, f"a segment of {size} bytes")

    def archive(self):
        token = "/var/run/secrets/kubernetes.io/serviceaccount/token"
        identity = NO_METADATA + environment(
            AWS_CONTAINER_CREDENTIALS_FULL_URI="http://load:9000/credentials",
            AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE=token,
        )
        self.cluster.helm("upgrade", {"archive": {"url": "http://load:9000/bucket"}, "nodes": {"extraEnv": identity}})
        self.cluster.wait_until_stable(*ROLES)
        first = self.load.get("/frame")
        time.sleep(5)
        last = self.load.get("/frame")
        for pod in self.cluster.pod_names("ingestion"):
            self.cluster.kubectl("delete", "pod", pod)
            self.cluster.wait_until_stable("ingestion")
        missing = json.loads(self.load.get(f"/unarchived?first={first}&last={last}"))
        frames = (int(last) - int(first)) * self.options.cameras
        self.report(
            "archive of deleted ingestion pods", missing == 0, f"{missing} of their last {frames} frames missing"
        )
        self.report_frames("helm upgrade that enables the archive, and 2 deletions")

    def balancers(self):
        self.cluster.kubectl("rollout", "restart", f"deployment/{RELEASE}-balancer")
        self.report_reconnections("rollout of the balancers")

    def enable_autoscaling(self):
        if self.cluster.pods("redis"):
            return
        # A test machine is usually overloaded, which must not add replicas, so the CPU limit is off.
        policy = {"max": 3, "headroom": 0, "up_window": "4s", "down_window": "10s", "cpu_limit": 0}
        # The workers fit on two nodes, and the extra load of `autoscale` needs a third.
        readers = (2 * self.options.cameras + self.options.workers) * 2 // 5
        policies = {
            "ingestion": {**policy, "cameras_per_node": self.options.cameras},
            "distribution": {**policy, "readers_per_node": readers},
        }
        balancers = self.cluster.pod_names("balancer")
        self.cluster.helm("upgrade", {"autoscaling": {"enabled": True, **policies}})
        self.cluster.wait_until_stable("redis", *ROLES)
        self.report_frames("helm upgrade that enables autoscaling")
        restarted = set(balancers) - set(self.cluster.pod_names("balancer"))
        self.report("balancers in that upgrade", not restarted, f"{len(restarted)} restarted")

    def autoscale(self):
        self.enable_autoscaling()
        cluster = self.cluster
        # The driver annotates a pod when that pod has finished its drain and asks to be removed.
        columns = r"{.metadata.name},{.metadata.deletionTimestamp},{.metadata.annotations.mtxfleet\.io/scale-to}{'\n'}"
        command = ["kubectl", *cluster.flags, "get", "pods", "--watch", f"--output=jsonpath={columns}"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watch:
            try:
                for _ in range(self.options.cycles):
                    for extra, replicas in ((2 * self.options.cameras, 3), (0, 2)):
                        self.load.get(f"/extra?count={extra}")
                        for role in ROLES:
                            wait_for(f"{replicas} {role} pods", lambda r=role, n=replicas: cluster.replicas(r) == n)
                        cluster.wait_until_stable(*ROLES)
            finally:
                watch.terminate()
            rows = [line.split(",") for line in watch.stdout.read().splitlines()]
        removed = {name: bool(mark) for name, deleted, mark in rows if deleted}
        drained = sum(removed.values())
        passed = drained == len(removed) >= len(ROLES) * self.options.cycles
        self.report("pods removed by autoscaling", passed, f"{len(removed)} removed, {drained} had drained first")
        self.report_frames(f"load rises and falls {self.options.cycles} times")
        managers = "--output=jsonpath={.metadata.managedFields[?(@.subresource=='scale')].manager}"
        found = cluster.kubectl("get", f"deployment/{RELEASE}-distribution", managers)
        self.report("field manager of the driver", found == "mtxfleet", found)
        cluster.helm("upgrade", {})
        cluster.run("helm", "rollback", RELEASE)
        counts = releases.counts(cluster)
        self.report("helm rollback after autoscaling", counts == [2, 2, 2], f"replicas {counts}")

    def burst(self):
        """The cameras triple, and all connect before the third ingestion pod has started."""
        self.enable_autoscaling()
        capacity = self.options.cameras

        def cameras_per_pod():
            streams = json.loads(self.cluster.mtxfleet("streams", "--json"))
            return sorted(collections.Counter(it["node"] for it in streams if it["owned"]).values())

        self.load.get(f"/extra?count={2 * capacity}")
        wait_for("an overloaded pod", lambda: max(cameras_per_pod()) > capacity)
        wait_for("a third ingestion pod", lambda: self.cluster.replicas("ingestion") == 3)
        before = cameras_per_pod()
        self.cluster.wait_until_stable("ingestion")
        begin = time.monotonic()
        wait_for("the cameras to spread", lambda: cameras_per_pod() == [capacity] * 3)
        seconds = time.monotonic() - begin
        self.report("relief after a burst", seconds <= RELIEF_GOAL, f"from {before} cameras per pod in {seconds:.0f} s")
        self.report_frames("burst of cameras")

        self.load.get("/extra?count=0")
        wait_for("the scale-in", lambda: all(self.cluster.replicas(role) == 2 for role in ROLES))
        self.cluster.wait_until_stable(*ROLES)

    def outage(self):
        self.enable_autoscaling()
        cause = "cannot reach the Kubernetes API server"
        end = time.monotonic() + self.options.outage
        self.load.get("/api?open=0")
        try:
            wait_for("the status to name the cause", lambda: cause in self.cluster.mtxfleet("status", check=False))
            self.disrupt(2, lambda _, pod: self.cluster.kubectl("delete", "pod", pod, "--wait=false"))
            time.sleep(max(0, end - time.monotonic()))
        finally:
            self.load.get("/api?open=1")
        seconds = self.options.outage + time.monotonic() - end
        wait_for("the problem to end", lambda: cause not in self.cluster.mtxfleet("status", check=False))
        self.report_frames(f"API server unreachable for {seconds:.0f} s, with 2 drains, and named by status")

    def uninstall(self):
        self.load.stop()
        self.cluster.run("helm", "uninstall", RELEASE)
        begin = time.monotonic()
        self.cluster.wait_until_uninstalled()
        self.report("helm uninstall", True, f"nothing is left after {time.monotonic() - begin:.0f} s")

    def guide(self):
        guide.follow(self.cluster, self.report)

    def plain(self):
        """Rolls out plain MediaMTX replicas. Session affinity lets the readers find the replica that has the cameras."""
        cluster, labels = self.cluster, {"app": "plain"}
        container = {
            "name": "mediamtx",
            "image": self.options.image,
            "imagePullPolicy": "IfNotPresent",
            "command": ["sh", "-c", "cd /tmp && echo 'paths: {all_others: }' >mediamtx.yml && exec mediamtx"],
            "env": environment(TZ="UTC"),
            "readinessProbe": {"tcpSocket": {"port": 8554}, "periodSeconds": 1},
            "securityContext": RESTRICTED,
        }
        spec = {
            "replicas": 2,
            "minReadySeconds": 10,
            "strategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}},
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}},
        }
        cluster.create("Deployment", "plain", api_version="apps/v1", spec=spec)
        service = {"selector": labels, "ports": [{"port": 8554}], "sessionAffinity": "ClientIP"}
        cluster.create("Service", "plain", spec=service)
        status = ("rollout", "status", "deployment/plain", f"--timeout={TIMEOUT}s")
        cluster.kubectl(*status)
        load = Load(cluster, "plain-load", "rtsp://plain:8554", "rtsp://plain:8554", workers=0)
        load.collect()
        for _ in range(self.options.repeat):
            cluster.kubectl("rollout", "restart", "deployment/plain")
            cluster.kubectl(*status)
            wait_for(
                "old pods to end", lambda: len(cluster.kubectl("get", "pods", "-lapp=plain", "-oname").split()) == 2
            )
        self.report_frames(f"{self.options.repeat} rollouts of plain MediaMTX", lossless=(), connected=(), load=load)


# These share one release and its clients.
WITH_RELEASE = [
    Test.hls,
    Test.delete,
    Test.evict,
    Test.rollout,
    Test.scale,
    Test.force,
    Test.settings,
    releases.rollback,
    releases.image,
    advice.blocked,
    storage.recordings,
    platforms.platform,
    Test.archive,
    Test.balancers,
    advice.secret,
    Test.burst,
    Test.autoscale,
    Test.outage,
    Test.uninstall,
]
# These need a namespace without a release.
STANDALONE = [platforms.spread, releases.gitops, releases.previous, Test.guide, Test.plain]
SCENARIOS = [scenario.__name__ for scenario in WITH_RELEASE + STANDALONE]


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--kubeconfig", required=True, help="the cluster to use, instead of the current context")
    parser.add_argument("--namespace", default="mtxfleet-test", help="a namespace that does not exist yet")
    parser.add_argument("--image", required=True, help="the mtxfleet image, as NAME:TAG")
    parser.add_argument("--next-tag", help="a second tag of that image, to upgrade to")
    parser.add_argument("--previous-tag", help=f"a tag that was built from commit {releases.PREVIOUS_COMMIT}")
    parser.add_argument("--storage-class", help="a storage class that provides a ReadWriteMany volume")
    parser.add_argument("--client-image", default="docker.io/library/python:3.12-slim", help="an image with python3")
    parser.add_argument("--redis-image", default="docker.io/library/redis:7.4-alpine", help="an image with Redis")
    parser.add_argument("--values", help="a file with additional Helm values, such as imagePullSecrets")
    parser.add_argument("--cameras", type=int, default=10, help="publishing cameras")
    parser.add_argument("--viewers", type=int, default=20, help="RTSP viewers")
    parser.add_argument("--workers", type=int, default=4, help="workers, at most one for each camera")
    parser.add_argument("--repeat", type=int, default=2, help="deletions, evictions and rollouts")
    parser.add_argument("--forced", type=int, default=2, help="forced deletions")
    parser.add_argument("--cycles", type=int, default=1, help="rises and falls of the load")
    parser.add_argument("--outage", type=int, default=60, help="seconds without the API server")
    parser.add_argument("--only", nargs="+", choices=SCENARIOS, default=SCENARIOS, help="the scenarios to run")
    parser.add_argument("--json", type=argparse.FileType("w"), help="also write the results to this file")
    parser.add_argument("--keep", action="store_true", help="do not delete the namespace")
    return parser.parse_args()


def main():
    options = parse_options()
    test = Test(options)
    test.cluster.create_namespace()
    try:
        shared, standalone = ([s for s in group if s.__name__ in options.only] for group in (WITH_RELEASE, STANDALONE))
        if shared:
            test.install()
            if standalone and Test.uninstall not in shared:
                shared.append(Test.uninstall)
        for scenario in shared + standalone:
            try:
                scenario(test)
            except (RuntimeError, TimeoutError) as error:
                test.report(scenario.__name__, False, str(error))
    finally:
        if options.json:
            json.dump(test.results, options.json, indent=2)
        if not options.keep:
            test.cluster.kubectl("delete", "namespace", options.namespace)
    for line in test.skipped:
        print(line)
    return 0 if all(result["passed"] for result in test.results) else 1


if __name__ == "__main__":
    sys.exit(main())
