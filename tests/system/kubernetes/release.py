"""The release `carts` of the chart, as its operator and its application see it."""

import base64
import json
from pathlib import Path

from tests.system.kubernetes.images import FIRST, ROOT
from tests.system.machines.running import wait

WAIT_S = 600
# All pods share two cores.
SMALL = {"storage.cpu": "200m", "storage.memory": "2Gi", "head.cpu": "200m", "storage.size": "1Gi"}
RESTRICTED = {"runAsUser": 1000, "runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}
UNPRIVILEGED = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}


class Release:
    def __init__(self, platform):
        self.platform, self.kubectl, self.get = platform, platform.kubectl, platform.get
        self._rounds = 0

    def helm(self, *words, **options):
        return self.platform.run("helm", *words, timeout=WAIT_S + 60, **options)

    def apply(self, command, *options, check=True, **changes):
        """Run `helm install` or `helm upgrade` with only `changes`. __ stands for a dot."""
        sets = [f"--set-json={x.replace('__', '.')}={json.dumps(to)}" for x, to in changes.items()]
        words = command, "carts", ROOT / "deploy/chart", *options, *sets, f"--timeout={WAIT_S}s"
        return self.helm(*words, check=check)

    def endpoints(self):
        """Return the pods to which the Service leads."""
        slices = self.get("endpointslices", "--selector=kubernetes.io/service-name=carts")["items"]
        found = [one for part in slices for one in part["endpoints"] or ()]
        return sorted(one["targetRef"]["name"] for one in found if one["conditions"]["ready"])

    def allowed_evictions(self):
        return self.get("poddisruptionbudget", "carts")["status"]["disruptionsAllowed"]

    def command(self, pod, *words, **options):
        return self.platform.run("kubectl", "exec", pod, "--", *words, **options)

    def status(self, pod="carts-0"):
        done = self.command(pod, "dynamo-ray", "status", "--json", check=False)
        return json.loads(done.stdout) if '"nodes"' in done.stdout else None

    def tokens(self):
        names = "carts-tokens", "carts-ray"
        data = {name: self.get("secret", name)["data"] for name in names}
        return {
            (x, key): base64.b64decode(one).decode() for x in data for key, one in data[x].items()
        }

    def pods(self, component="storage"):
        found = self.get("pods", f"--selector=app.kubernetes.io/component={component}")["items"]
        return {pod["metadata"]["name"]: pod for pod in found}

    def host_of(self, pod):
        return self.platform.host(self.get("pod", pod)["spec"]["nodeName"])

    def is_rolled_out(self, name):
        found = self.get("statefulset", name)
        status, wanted = found["status"], found["spec"]["replicas"]
        counts = {status.get(one) for one in ("replicas", "updatedReplicas", "readyReplicas")}
        return status.get("observedGeneration") == found["metadata"]["generation"] and counts == {
            wanted
        }

    def wait_until_healthy(self, also=lambda status: True):
        """Wait until all pods are up to date, and each has a node. Return the status."""
        last = None

        def is_healthy():
            nonlocal last
            if not (self.is_rolled_out("carts") and self.is_rolled_out("carts-head")):
                return False
            last = self.status()
            machines = last and sorted(node["machine"] for node in last["nodes"])
            return machines == sorted(self.pods()) and last["healthy"] and also(last)

        try:
            wait(is_healthy, WAIT_S, "a healthy store", 3)
        except AssertionError as error:
            pods, log = self.kubectl("get", "pods", "-owide"), self.head_log()
            raise AssertionError(f"{error}\n{last and last['problems']}\n{pods}\n{log}") from None
        return last

    def head_log(self):
        return self.kubectl("logs", "carts-head-0", "--tail=40", check=False)

    def start_application(self, host):
        script = Path(__file__).with_name("application.py").read_text("utf-8")
        token = {"secretKeyRef": {"name": "carts-tokens", "key": "token"}}
        container = {
            "name": "application",
            "image": FIRST,
            "args": ["python", "-c", script],
            "env": [{"name": "DYNAMO_RAY_TOKEN", "valueFrom": token}],
            "resources": {"requests": {"cpu": "500m"}},
            "securityContext": UNPRIVILEGED,
            "readinessProbe": {"tcpSocket": {"port": 8000}, "periodSeconds": 2},
        }
        spec = {"nodeName": host.name, "restartPolicy": "Never", "securityContext": RESTRICTED}
        spec["containers"] = [container]
        metadata = {"name": "application"}
        self.platform.apply({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
        self.kubectl("wait", "pod/application", "--for=condition=Ready", "--timeout=180s")

    def check_application(self, may_have_failed=False):
        """Check that the application has gone on, and finds every acknowledged write."""
        path = "/api/v1/namespaces/default/pods/application:8000/proxy"

        def has_gone_on():
            report = json.loads(self.kubectl("get", "--raw", f"{path}/report"))
            assert may_have_failed or not report["failed"], report
            return report["rounds"] > self._rounds and not report["failed"]

        wait(has_gone_on, 120, "the application", 2)
        report = json.loads(self.kubectl("get", "--raw", f"{path}/verify"))
        assert not report["wrong"] and not report["failed"], report
        self._rounds = report["rounds"]
