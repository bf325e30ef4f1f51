"""A drill among other people's tasks: three hosts, an unprivileged user, and a plain `ray start`.

Ray's memory monitor reads mock cgroup files, which have a host's true use and a small limit.
"""

import json
import os
import secrets
import shlex
import shutil
import subprocess
import tempfile
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.system.machines.hosts import NEEDED, ROOT, missing, switched
from tests.system.machines.running import wait

pytestmark = [pytest.mark.ray, pytest.mark.slow, pytest.mark.timeout(1800)]
ADDRESSES = {f"host{i}": f"192.0.2.{i}" for i in (1, 2, 3)}
NOBODY, LIMIT, WAIT_S = 65534, 2500 * 2**20, 240
SETUP = f"""
mkdir -p ~/.ray /tmp/cgroup; cd /tmp/cgroup; echo {LIMIT} >memory.max; echo 1 >memory.current
printf 'inactive_file 0\\nactive_file 0\\n' >memory.stat; mount --bind /tmp/cgroup /sys/fs/cgroup
echo {secrets.token_hex(32)} >~/.ray/auth_token; chown {NOBODY} ~ ~/.ray ~/.ray/auth_token
"""
FILL = """
import dynamo_ray, os
db = dynamo_ray.connect("carts")
for i in range(3000): db.put(f"large{i}", os.urandom(100_000), w=3, timeout_s=10)
"""


def as_user(line):
    user = f"--reuid={NOBODY} --regid={NOBODY} --clear-groups"
    return f"cd {ROOT} && COLUMNS=999 exec setpriv {user} bash -c {shlex.quote(line)}"


def meter(hosts, stopping):
    while not stopping.wait(0.2):
        for host in hosts:
            pages, folder = 0, host.folder / "tmp/cgroup"
            for path in Path(f"/proc/{host.pid}/root/proc").glob("[0-9]*"):
                with suppress(OSError):
                    _, resident, shared, *_ = map(int, (path / "statm").read_text().split())
                    pages += resident - shared
            (folder / "next").write_text(str(pages * os.sysconf("SC_PAGE_SIZE")))
            (folder / "next").replace(folder / "memory.current")


class Drill:
    def __init__(self, hosts, stack):
        self.hosts, self.head, self._stack = hosts, hosts[0], stack

    def run(self, line):
        return self.head.run(as_user(line), WAIT_S)

    def start(self, module):
        command, pipe = self.head.command(as_user(f"python -m {module}")), subprocess.PIPE
        process = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True)
        self._stack.enter_context(process)
        self._stack.callback(self.head.crash)
        return process

    def status(self, options=""):
        return self.run(f"dynamo-ray status -c carts {options} || true")

    def pids(self):
        """Return the process id of each host's node."""
        nodes = json.loads(self.status("--json"))["nodes"]
        return {one["machine"].partition("-")[0]: one["pid"] for one in nodes}

    def kill_node(self, host):
        pid = self.pids()[host.name]
        host.run(f"kill -9 {pid}")
        wait(lambda: self.pids()[host.name] not in (pid, 0, None), WAIT_S, "the node's return")
        self.wait_until_healthy()

    def wait_until_healthy(self):
        wait(lambda: "HEALTHY" in self.status(), WAIT_S, "a healthy cluster", each_s=2)


def tell(process, line, answer=None):
    print(line, file=process.stdin, flush=True)
    assert process.stdout.readline().strip() == (answer or line)


@pytest.fixture
def drill():
    if lacks := missing(NEEDED | {"setpriv": "util-linux"}):
        pytest.skip(f"this test needs {'; '.join(lacks)}")
    folder, stopping = Path(tempfile.mkdtemp(prefix="dr", dir="/tmp")), threading.Event()
    with switched(folder, ADDRESSES) as named, ExitStack() as stack:
        hosts = [*named.values()]
        for host, role in zip(hosts, ["--head", *["--address=192.0.2.1:6379"] * 2], strict=True):
            host.run(SETUP)
            host.run(as_user(f"ray start {role}" + " --include-dashboard=false" * ("head" in role)))
        (thread := threading.Thread(target=meter, args=(hosts, stopping))).start()
        stack.callback(thread.join)
        stack.callback(stopping.set)
        yield Drill(hosts, stack)
    shutil.rmtree(folder, ignore_errors=True)


def test_tasks_take_all_cores_reservations_and_memory_while_nodes_are_killed(drill):
    drill.run("dynamo-ray start carts --spread --ray-address auto")
    drill.run(f"python -c '{FILL}'")
    client, tasks = map(
        drill.start, ("tests.system.pods.load 2000", "tests.system.machines.neighbours")
    )
    profile = json.loads(drill.run("cat ~/.dynamo_ray/clusters/carts.json"))
    tell(client, json.dumps(profile), "ready")
    for step, host in zip(("cores", "reservations"), drill.hosts, strict=False):
        tell(tasks, step)
        drill.kill_node(host)
    pids = drill.pids()
    tell(tasks, "memory")
    assert drill.pids() == pids and "out of memory" not in drill.status()

    # Of the actors that it cannot restart, Ray kills the youngest, which is now the node.
    tell(tasks, "start a trainer")
    drill.kill_node(last := drill.hosts[-1])
    tell(tasks, "let it grow")
    wait(lambda: "out of memory, and it waits" in drill.status(), WAIT_S, "the cause", each_s=2)
    waiting = last.run("pgrep -f ^ray::NodeActor")
    time.sleep(30)
    assert last.run("pgrep -f ^ray::NodeActor") == waiting
    tell(tasks, "end it")
    drill.wait_until_healthy()
    assert "Ray killed it, because its machine ran out of memory" in drill.status()

    result = json.loads(client.communicate(timeout=WAIT_S)[0])
    assert result["turns"] and result["lost"] == result["wrong"] == result["failed"] == []
