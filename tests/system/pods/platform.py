"""Pods on emulated hosts, with the Ray settings and the readiness probe of deploy/kuberay."""

import json
import os
import secrets
import shlex
import signal
import subprocess
import time
from contextlib import contextmanager, suppress
from itertools import count

import yaml

from dynamo_ray.profiles.pod import pod_of
from tests.system.machines.hosts import ROOT, Host, child
from tests.system.machines.running import wait

SPEC = list(yaml.safe_load_all((ROOT / "deploy/kuberay/kuberay.yaml").read_text("utf-8")))[-1][
    "spec"
]
HEAD, WORKER = (
    group["template"]["spec"]["containers"][0]
    for group in (SPEC["headGroupSpec"], SPEC["workerGroupSpecs"][0])
)
PROBE = shlex.join(WORKER["readinessProbe"]["exec"]["command"])
DRAIN = "RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S"
START = "start carts --data-dir /var/lib/dynamo_ray/carts --ray-address auto --partitions 64"
SMALL = "--object-store-memory=80000000 --num-cpus=0 --include-log-monitor=false"
# Several pods must fit on two cores.
THRIFT = {
    "RAY_enable_metrics_collection": "0",
    "RAY_event_stats": "0",
    "RAY_task_events_report_interval_ms": "0",
    "RAY_raylet_report_resources_period_milliseconds": "500",
    "RAY_raylet_start_wait_time_s": "120",
    "OPENBLAS_NUM_THREADS": "1",
}
WAIT_S = 240


class Pod:
    """A host that runs `ray start --block`. Its address and name are new, and so is its disk."""

    def __init__(self, platform, options, container=WORKER, disk_of=None, empty_dir=False, **env):
        number = next(platform.numbers)
        self.platform, self.name, self.address = platform, f"pod{number}", f"192.0.2.{number + 9}"
        folder = platform.folder / self.name
        folder.mkdir()
        if disk_of:
            (disk_of.host.folder / "lib").replace(folder / "lib")
        self.host = platform.hosts[self.name] = Host(
            self.name, self.address, folder, platform.switch
        )
        settings = {one["name"]: one["value"] for one in container["env"]} | THRIFT | env
        with (folder / "home/.profile").open("a") as profile:
            profile.writelines(f"export {k}={shlex.quote(str(v))}\n" for k, v in settings.items())
        volume = "/var/lib/kubernetes.io~empty-dir" if empty_dir else "/var/lib/volume"
        self.host.run(
            f"mkdir -p -m 700 ~/.ray {volume} /var/lib/dynamo_ray;"
            f" mount --bind {volume} /var/lib/dynamo_ray;"
            f" echo '{self.address} {self.name}' >/tmp/hosts;"
            " echo 127.0.0.1 localhost >>/tmp/hosts;"
            " mount --bind /tmp/hosts /etc/hosts; mount --bind /dev/null /etc/resolv.conf"
        )
        (folder / "home/.ray/auth_token").write_text(platform.token)
        self._line = f"exec ray start --block --node-ip-address={self.address} {SMALL} {options}"
        self.process = None

    def start(self):
        with (self.host.folder / "log").open("w") as log:
            command = self.host.command(f"{self._line} --disable-usage-stats")
            self.process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self.platform.pods.append(self)
        return self

    def joined(self):
        def has_joined():
            if (
                self.process.poll() is not None
            ):  # Ray gives up on a busy machine, and a pod restarts
                self.host.crash()
                self.start()
            return "block forever" in (self.host.folder / "log").read_text()

        wait(has_joined, WAIT_S, f"Ray on {self.name}")
        return self

    def probe(self):
        return self.host.run(f"{PROBE} 2>&1; echo $?").strip().rpartition("\n")[::2]

    def ready(self):
        said = [""]

        def is_ready():
            text, code = self.probe()
            if text != said[-1]:
                said.append(text)
                self.platform.say(f"{self.name}: {text}")
            return code == "0"

        self.joined()
        wait(is_ready, WAIT_S, f"{self.name} to be ready", each_s=2)
        return self

    def terminate(self):
        if pid := child(self.process.pid):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)

    def stop_raylet(self):
        for pid in self.host.pids():
            if pod_of(str(pid)):
                os.kill(pid, signal.SIGTERM)

    def ended(self):
        self.process.wait(WAIT_S)
        self.host.crash()
        self.host.power_off()
        self.platform.say(f"{self.name} has ended")

    def delete(self):
        self.terminate()
        self.ended()


class Platform:
    """The pods of one Ray cluster. Clients run on the host `desk`, which is not in Ray."""

    def __init__(self, folder, hosts):
        self.folder, self.hosts, self.switch = folder, hosts, hosts["desk"].switch
        self.token, self.numbers, self.pods = secrets.token_hex(32), count(1), []
        self._began = time.monotonic()

    def say(self, text):
        print(f"{time.monotonic() - self._began:4.0f} s  {text}", flush=True)

    def new_head(self, options="--no-monitor", **more):
        self.head = Pod(self, f"--head --include-dashboard=false {options}", HEAD, **more)
        self.ray = f"{self.head.address}:6379"
        return self.head

    def worker(self, labels="", drain_s=1, **more):
        options = f"--address={self.ray} {labels and f'--labels={labels}'}"
        return Pod(self, options, **{DRAIN: drain_s}, **more).start()

    def store(self, line):
        """Run `dynamo-ray LINE` in the head's pod, and return all its output."""
        said = self.head.host.run(f"COLUMNS=999 dynamo-ray {line} 2>&1", WAIT_S)
        self.say(f"dynamo-ray {line}\n{said}")
        return said

    def status(self):
        return json.loads(self.head.host.run("dynamo-ray status -c carts --json || true"))

    def shows(self, *texts):
        def is_shown():
            shown = self.head.host.run("COLUMNS=999 dynamo-ray status -c carts 2>&1 || true")
            return all(text in shown for text in texts)

        wait(is_shown, WAIT_S, f"the status to show {texts}", each_s=2)

    def used(self):
        return sorted(one["address"].partition(":")[0] for one in self.status()["nodes"])

    @contextmanager
    def load(self, keys):
        """Store `keys` keys, and use the cluster during the block. Yields the results."""
        self.status()
        saved = self.head.host.folder.glob("lib/*/home/clusters/carts.json")
        profile = json.loads(next(saved).read_text())
        line = f"cd {ROOT} && exec python -m tests.system.pods.load {keys}"
        command, pipe = self.hosts["desk"].command(line), subprocess.PIPE
        client = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True)
        try:
            print(json.dumps(profile), file=client.stdin, flush=True)
            assert client.stdout.readline() == "ready\n"
            self.say(f"{keys:,} keys are stored")
            yield (result := {})
            result |= json.loads(client.communicate(timeout=WAIT_S)[0])
            self.say(str(result)[:1000])
        finally:
            client.kill()
            client.wait()
