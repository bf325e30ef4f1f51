"""Follows each remedy that the messages name, in the state that causes them, until that ends.

A test lists all remedies of its state in their order, so one that is added must be followed too.
"""

import asyncio
import re
import shlex
from contextlib import ExitStack, suppress
from math import ceil

import pytest

from dynamo_ray.add_ons.redis.logic.failures import FULL
from dynamo_ray.errors import DynamoError
from dynamo_ray.monitor import advice
from dynamo_ray.server import host
from tests.cli.conftest import soon
from tests.cli.managed import Managed
from tests.server.node.full_nodes import little_memory
from tests.support.loopback import until

pytestmark = pytest.mark.extended

MACHINES = "m1", "m2", "m3", "m4"
REMEDY = re.compile(r"`dynamo-ray ([^`]+)`|(free [\d.]+ .?B|bring back [n\d, ]*\d|bring n\d back)")
RAISE, ADD, DELETE = "settings -c shop node_memory=", "node add -c shop", "usage -c shop"
VALUE = bytes(20_000)


class Operator:
    def __init__(self, dr, start):
        self.dr, self._start = dr, start

    def start(self, **options):
        self.managed = self._start(**options)
        self.cluster, self.run = self.managed.cluster, self.managed.run
        self.client = self.run(self.cluster.connect(timeout_s=10))
        self.run(self.client.put("kept", b"value", w=3))
        self.run(self.client.exact.put("kept", b"exact"))

    def fill(self):
        """Put new keys until all nodes refuse them."""

        nodes = self.cluster.nodes.values()

        def is_at_rest():
            for one in nodes:  # these tiny disks would overflow between the regular checks
                one.housekeeping.check_usage(asyncio.get_running_loop().time())
            spaces = (one.node.admission.disk.space for one in nodes)
            return not any(one.is_snapshotting or one.wants_snapshot for one in spaces if one)

        async def put_until_refused():
            for number in range(1000):
                await until(is_at_rest, 200)
                if all(one.node.admission.shortage for one in nodes):
                    return
                with suppress(DynamoError):
                    await self.client.put(f"fill:{number}", VALUE, w=3)
            raise AssertionError("it was never full")

        self.run(put_until_refused())

    def kill(self, *names):
        for name in names:
            self.run(self.cluster.kill_node(name))
        ids = {self.cluster.config.member(name).node for name in names}
        members = [*self.cluster.nodes.values(), *self.cluster.coordinators.values()]
        self.run(until(lambda: all(ids <= one.detector.suspected for one in members), 200))

    def put(self):
        return self.dr("put", "new", "-", "--force", stdin=VALUE)

    def status(self):
        done = self.dr("status")
        return done.out.decode() + done.err

    def follow(self, remedy):
        if remedy.startswith("free "):
            number, unit = remedy.split()[1:]
            self.managed.free(ceil(float(number) * {"B": 1, "kB": 1e3, "MB": 1e6}[unit]))
        elif remedy.startswith("bring "):
            for name in re.findall(r"n\d", remedy):
                self.run(self.cluster.start_node(name, first_start=False))
        elif remedy.startswith("usage "):
            largest = self.dr(*remedy.split(), "--json").json["prefixes"][0]["prefix"]
            self.follow(f"delete --prefix {largest}")
        else:
            for command in remedy.split(" && dynamo-ray "):
                done = self.dr(*shlex.split(command), "--yes")
                assert done.code == 0, done.err

    def see_the_end(self, states):
        def found(done):
            return sorted(one["state"] for one in done.json["nodes"])

        done = soon(lambda: self.dr("status", "--json"), lambda done: found(done) == states)
        assert found(done) == states
        assert soon(self.put, lambda done: not done.code).code == 0
        assert self.dr("get", "kept").out.strip() == b"value"
        assert self.run(self.client.exact.get("kept")).value == b"exact"


@pytest.fixture
def operator(dr, tmp_path, monkeypatch):
    monkeypatch.setattr(host, "memory", lambda: 64 * 2**30)
    little_memory(monkeypatch, "1GB")
    with ExitStack() as stack:
        yield Operator(dr, lambda **given: Managed(tmp_path / "data", monkeypatch, stack, **given))


def remedies_in(text):
    """Return a message's remedies, without the pointers to `status`."""
    found = [command or action for command, action in REMEDY.findall(" ".join(text.split()))]
    return [one for one in dict.fromkeys(found) if one not in ("status", "version")]


def chosen(text, expected, wanted):
    """Return the remedy that begins with `wanted`, if the message has just the expected ones."""
    found = remedies_in(text)
    assert len(found) == len(expected), text
    assert all(map(str.startswith, found, expected, strict=True)), text
    return found[expected.index(wanted)]


def little_share(monkeypatch):
    """Set a memory limit that is a percentage of a tiny machine, so three nodes share 6 MB."""
    monkeypatch.setattr(host, "memory", lambda: 60_000_000)
    monkeypatch.setattr("dynamo_ray.core.node.memory_limit.MIN_DATA_BYTES", 0)
    little_memory(monkeypatch, "10%")


FULL_MEMORY = {
    "size": [RAISE, ADD, DELETE],
    "share": [RAISE, DELETE],
    "machines": [RAISE, ADD, DELETE],
    "node down": [RAISE, DELETE],
}


@pytest.mark.parametrize(
    ("case", "remedy"), [(case, one) for case, named in FULL_MEMORY.items() for one in named]
)
def test_full_memory(operator, monkeypatch, case, remedy):
    little_share(monkeypatch) if case == "share" else little_memory(monkeypatch, "2MiB")
    operator.start(machines=MACHINES if case == "machines" else ())
    operator.fill()
    if is_down := case == "node down":
        operator.kill("n3")
    named = FULL_MEMORY[case]
    error = soon(operator.put, lambda done: len(remedies_in(done.err)) == len(named)).err
    command = chosen(error, named, remedy)
    assert chosen(operator.status().partition("to make room")[2], named, remedy) == command
    operator.follow(command)
    operator.see_the_end(["down", "up", "up"] if is_down else ["up"] * (3 + (remedy == ADD)))


@pytest.mark.parametrize("machines", [(), (*MACHINES, "m5", "m6")])
def test_full_memory_with_zones(operator, monkeypatch, machines):
    little_memory(monkeypatch, "2MiB")
    operator.start(machines=machines, zones="abcabc")
    operator.fill()
    named = FULL_MEMORY["size"]
    error = soon(operator.put, lambda done: len(remedies_in(done.err)) == len(named)).err
    for text in (error, operator.status().partition("to make room")[2]):
        assert "in each of the zones 'a', 'b', 'c' with" in " ".join(text.split())
    for _ in range(3 if machines else 1):  # without machines, the command names all three zones
        operator.follow(chosen(error, named, ADD))
    operator.see_the_end(["up"] * 6)


def test_redis_error_leaves_the_remedies_to_status():
    assert FULL.endswith("had no effect; `dynamo-ray status` says how to make room")


def test_node_that_would_only_divide_a_full_machine_is_refused(operator, monkeypatch):
    little_share(monkeypatch)
    operator.start()
    operator.fill()
    done = operator.dr("node", "add", "--yes")
    assert done.code == 2 and "of 1.5 MB, as its machine's nodes share the memory" in done.err
    operator.follow("settings node_memory=20%")
    soon(lambda: operator.dr("status"), lambda done: not done.code)
    operator.follow("node add")
    operator.see_the_end(["up"] * 4)


def test_full_node_is_neither_replaced_nor_drained_into_full_ones(operator, monkeypatch):
    little_memory(monkeypatch, "2MiB")
    operator.start()
    operator.follow("node add")
    operator.fill()
    done = operator.dr("node", "replace", "n1", "--dry-run")
    assert done.code == 2 and "replacing a live node" in done.err
    done = operator.dr("node", "drain", "n1", "--yes")
    assert done.code == 2 and "lack the memory" in done.err


def test_limit_below_the_present_use_is_refused_unless_forced(operator):
    operator.start()
    operator.run(operator.client.put_many({f"fill:{i}": VALUE for i in range(100)}, w=3))
    shown = soon(
        lambda: operator.dr("status"), lambda done: done.out.count(b" 1.0 GB ") == 3
    ).out.decode()
    assert re.search(r"MEMORY +LIMIT", shown)
    lower = "settings", "node_memory=1MB", "--yes"
    done = soon(lambda: operator.dr(*lower, "--dry-run"), lambda done: "n3 uses 2" in done.err)
    assert re.search(r"n3 uses 2\.\d MB, and would get 1\.0 MB", done.err)
    assert operator.dr(*lower).code == 2 and operator.put().code == 0
    assert len(re.findall(r" 2\.\d MB +1\.0 GB ", operator.status())) >= 1
    done = operator.dr(*lower, "--force")
    assert done.code == 0 and "new data would be refused" in done.err
    soon(lambda: operator.dr("status"), lambda done: done.out.count(b"  full ") == 3)
    assert operator.dr(*lower).code == 0, "repeating it changes nothing"


@pytest.mark.parametrize("source", ["status", "node add"])
def test_full_disk(operator, source):
    operator.start(disk_bytes=9_000_000)
    operator.fill()
    assert "`dynamo-ray status`" in operator.put().err
    text = operator.status().partition("! ")[2]
    if source == "node add":  # the new node would be on the same disk
        done = operator.dr("node", "add", "--yes")
        assert done.code == 2
        text = done.err
    found = remedies_in(text)
    assert found and all(one.startswith("free ") for one in found), text
    operator.follow(found[0])
    operator.see_the_end(["up"] * 3)


def test_node_on_a_further_machine_relieves_full_disks(operator):
    operator.start(machines=MACHINES, disk_bytes=4_000_000)
    operator.fill()
    operator.follow("node add")
    operator.see_the_end(["up"] * 4)


BRING, REPLACE = "bring ", "node replace "


@pytest.mark.parametrize("remedy", [BRING, REPLACE])
@pytest.mark.parametrize("is_full", [False, True])
def test_node_that_is_down(operator, monkeypatch, is_full, remedy):
    little_memory(monkeypatch, "2MiB")
    monkeypatch.setattr(advice, "REPLACE_AFTER_S", 0)
    operator.start()
    if is_full:
        operator.fill()
    operator.kill("n3")
    [line] = [one for one in operator.status().splitlines() if "lost for good" in one]
    command = chosen(line, [BRING, REPLACE], remedy)
    assert remedies_in(operator.dr("node", "drain", "n3").err) == ["node replace n3"]
    operator.follow(command)
    if is_full:
        operator.follow("settings node_memory=4MiB")
    operator.see_the_end(["up"] * 3)


@pytest.mark.parametrize("remedy", [BRING, REPLACE])
def test_change_that_is_refused_because_most_nodes_are_down(operator, monkeypatch, remedy):
    monkeypatch.setattr(advice, "REPLACE_AFTER_S", 0)
    operator.start()
    operator.kill("n2", "n3")
    done = operator.dr("node", "add", "--yes")
    command = chosen(done.err, [BRING], BRING)
    assert "--force" not in done.err and "`dynamo-ray status`" in done.err
    if remedy == REPLACE:
        [line] = [one for one in operator.status().splitlines() if "lost for good" in one]
        command = chosen(line, [REPLACE], REPLACE)
    operator.follow(command)
    if remedy == REPLACE:  # most votes on exact keys are lost with them, as `status` then says
        done = soon(lambda: operator.dr("status"), lambda done: b"accept-loss" in done.out)
        assert "repair accept-loss" in remedies_in(done.out.decode())
        return
    operator.see_the_end(["up"] * 3)
    operator.follow("node add")
