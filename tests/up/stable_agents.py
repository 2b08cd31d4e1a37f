"""Checks that a worker without Redis gets drain notices after every node that it first knew has been replaced."""

from tests.lab.case import Case, main
from tests.lab.cloud import CLUSTER, WORKER_TOKEN, Cloud
from tests.lab.numbered import RATE, Camera
from tests.lab.waiting import wait_for


class StableAgents(Case):
    def test_worker_moves_in_a_drain_of_a_new_node(self):
        cloud = Cloud(self)
        url = f"rtsp://any:any@{cloud.address}:8554"
        Camera(self, f"{url}/door")
        wait_for("the camera", lambda: cloud.get("streams"))
        (self.directory / "journals").mkdir()
        names = (CLUSTER, "door", "plates", WORKER_TOKEN, "journals", "-", f"http://{cloud.address}:8780")
        worker = self.spawn(self.program.with_name("mtxfleet-lab-worker"), url, *names)
        wait_for("frames", lambda: "\nF " in worker.output())

        def members():
            """Also turns to the newest agent, because the others go away."""
            live = [it for it in cloud.get("fleet").get("members", ()) if it["liveness"] == "alive" and it.get("load")]
            if live:
                cloud.agent = max(live, key=lambda it: (it["node"][-1], it["node"]))["facts"]["http"]
            return {it["node"]: it["load"] for it in live}

        # A renewal spares the nodes that have only just joined.
        wait_for("20 seconds of video", lambda: worker.output().count("\nF ") > 20 * RATE)
        first = set(members())
        for role in "distribution", "ingestion":
            cloud.mtxfleet("renew", role)
        wait_for("new nodes", lambda: (now := members()) and first.isdisjoint(now), 150, 1)

        def reading():
            return [node for node, load in members().items() if load["workers"] and node.startswith("distribution")]

        (node,) = wait_for("the worker", reading)
        self.assertIn(
            "1 worker moved. No frames were lost.", cloud.mtxfleet("drain", node, "--force", "--keep", "--wait")
        )


main()
