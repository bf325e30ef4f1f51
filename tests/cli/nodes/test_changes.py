"""Tests of `node add`, `drain`, `remove` and `replace`, and of `ring commit` and `transfers`.

The clusters are real ones over loopback. Calls through Ray are faked.
"""

import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from cli.nodes import changes
from dynamo_ray.cluster import node_changes as changing
from dynamo_ray.cluster.changing.node_plans import new_member
from dynamo_ray.cluster.node_changes import NodeSite, Transfers
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from tests.cli.conftest import Command
from tests.support.loopback import Threaded, until

pytestmark = pytest.mark.extended

CHANGES = [("add",), ("drain", "n2"), ("remove", "n2"), ("replace", "n2", "--force")]


class FakeCluster:
    """A fake cluster handle that records node changes and simulates their progress or failure."""

    name = "carts"

    def __init__(self) -> None:
        self.calls: list[tuple[Any, ...]] = []
        self.failure: Exception | None = None
        self.interrupted = False
        self.config = StartArguments({}, None, (), ()).config(self.name)

    def _do(self, *what: Any, moved: Callable[[Transfers], None], **_: Any) -> str:
        self.calls.append(what)
        for left in (8, 3, 0):
            moved(Transfers(left, 500, 1_000_000, {}))
        if self.interrupted:
            os.kill(os.getpid(), signal.SIGINT)
        if self.failure is not None:
            raise self.failure
        return str(what[1])

    def join(self, name: str, site: NodeSite, force: bool, wait: float, moved: Any) -> str:
        self.joined = site.member
        return self._do("add", site.member.name, site.member.zone, site.member.weight, moved=moved)

    def drain_node(self, name: str, *, weight: float, force: bool, **rest: Any) -> None:
        self._do("drain", name, weight, force, **rest)

    def remove_node(self, name: str, *, force: bool, **rest: Any) -> None:
        self._do("remove", name, force, **rest)

    def replace(self, name: str, old: str, site: NodeSite, force: bool, *rest: Any) -> str:
        return self._do("replace", site.member.name, old, force, moved=rest[1])

    def rebalance(self, *, force: bool, **rest: Any) -> None:
        self._do("commit", force, **rest)


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    cluster = FakeCluster()

    def site_for(
        name: str, node: str | None, zone: str = "", weight: float = 1.0, old: str | None = None
    ) -> NodeSite:
        return NodeSite(new_member(node or "n6", zone, weight), f"/nowhere/{node}")

    for commands in ("node", "ring"):
        monkeypatch.setattr(f"cli.nodes.{commands}.attached", lambda target: cluster)
    monkeypatch.setattr(changing, "site_for", site_for)
    monkeypatch.setattr(changing, "join", cluster.join)
    monkeypatch.setattr(changing, "replace", cluster.replace)
    return cluster


def test_node_add_warns_that_replication_factor_is_one(
    dr: Command, carts: Threaded, fake: FakeCluster
) -> None:
    assert "cannot change" not in dr("node", "add", "--dry-run").err
    fake.config = StartArguments({}, 1, (), ()).config("carts")
    assert (
        "; each key stays on one node only, and this cannot change"
        in dr("node", "add", "--dry-run").err
    )


def test_node_add_passes_zone_and_weight_and_lists_the_new_node(
    dr: Command, carts: Threaded, fake: FakeCluster
) -> None:
    done = dr("node", "add", "--zone", "b", "--weight", "0.5", "--yes")
    assert (done.code, done.out) == (0, b"")
    assert fake.calls == [("add", "n6", "b", 0.5)]
    assert "n6 has joined carts" in done.err
    assert [line.split()[0] for line in done.err.splitlines()[:7]] == [
        "NODE",
        *(f"n{i}" for i in range(1, 7)),
    ]


@pytest.mark.parametrize(
    "words, schema, node, told",
    [
        (("node", "add", "n7"), "node_add/1", "n7", ("add", "n7", "", 1.0)),
        (("node", "drain", "n2"), "node_drain/1", "n2", ("drain", "n2", 0.0, False)),
        (
            ("node", "drain", "n2", "--weight", "2"),
            "node_drain/1",
            "n2",
            ("drain", "n2", 2.0, False),
        ),
        (("node", "remove", "n2"), "node_remove/1", "n2", ("remove", "n2", False)),
        (
            ("node", "replace", "n2", "--by", "n9", "--force"),
            "node_replace/1",
            "n9",
            ("replace", "n9", "n2", True),
        ),
    ],
)
def test_node_changes_print_json(
    dr: Command,
    carts: Threaded,
    fake: FakeCluster,
    words: tuple[str, ...],
    schema: str,
    node: str,
    told: tuple[Any, ...],
) -> None:
    done = dr(*words, "--yes", "--json")
    assert done.code == 0
    assert done.json.keys() == {"schema", "name", "node", "moves"}
    assert (done.json["schema"], done.json["node"]) == (f"dynamo_ray.{schema}", node)
    assert done.json["moves"] > 0 and fake.calls == [told]


def test_ring_commit_prints_json(dr: Command, carts: Threaded, fake: FakeCluster) -> None:
    done = dr("ring", "commit", "--yes", "--json")
    assert done.json == {"schema": "dynamo_ray.ring_commit/1", "name": "carts", "moves": 0}
    assert fake.calls == [("commit", False)]


@pytest.mark.parametrize("words", CHANGES, ids=" ".join)
def test_a_dry_run_shows_the_moves_and_does_nothing(
    dr: Command, carts: Threaded, fake: FakeCluster, words: tuple[str, ...]
) -> None:
    before = dr("ring", "--json").json["epoch"]
    done = dr("node", *words, "--dry-run")
    assert done.code == 0 and "copies move" in done.err
    assert fake.calls == [] and dr("ring", "--json").json["epoch"] == before


@pytest.mark.parametrize("words", CHANGES, ids=" ".join)
def test_node_change_without_terminal_requires_yes_option(
    dr: Command, carts: Threaded, fake: FakeCluster, words: tuple[str, ...]
) -> None:
    done = dr("node", *words)
    assert done.code == 2 and "--yes" in done.err and fake.calls == []


@pytest.mark.parametrize(
    "words, sentence",
    [
        (("add", "n2"), "'n2' already exists"),
        (("add", "--weight", "inf"), "a weight must be finite"),
        (("add", "--weight", "-1"), "greater than or equal to 0"),
        (("add", "a/b"), "cannot be a name"),
        (("drain", "n9"), "no node 'n9'; the cluster's nodes are n1, n2"),
        (("remove", "n9"), "no node 'n9'"),
        (("replace", "n9"), "no node 'n9'"),
        (("replace", "n2"), "'n2' is up"),
        (("replace", "n2", "--by", "n3", "--force"), "'n3' already exists"),
        (("drain",), "Missing argument"),
    ],
)
def test_invalid_node_change_exits_2(
    dr: Command, carts: Threaded, fake: FakeCluster, words: tuple[str, ...], sentence: str
) -> None:
    done = dr("node", *words, "--yes")
    assert done.code == 2 and sentence in done.err.replace("\n", " ")
    assert fake.calls == []


def test_drain_or_remove_exits_2_if_it_would_leave_fewer_nodes_than_replicas(
    dr: Command, tmp_path: Path, fake: FakeCluster
) -> None:
    from tests.cli.conftest import known_as

    with Threaded(tmp_path / "small", nodes=3) as small:
        known_as("small", small)
        for words in (("remove", "n1"), ("drain", "n1")):
            done = dr("node", *words, "--yes", "-c", "small")
            assert done.code == 2 and "3 copies need 3 nodes with a weight" in done.err
    assert fake.calls == []


def test_membership_change_with_too_few_live_replicas_exits_8_unless_forced(
    dr: Command, fragile: Threaded, fake: FakeCluster
) -> None:
    for name in ("n2", "n3", "n4", "n5"):  # leaves each partition at most one live replica
        fragile.run(fragile.cluster.kill_node(name))
    for words in (("add",), ("drain", "n1"), ("remove", "n1"), ("replace", "n2")):
        done = dr("node", *words, "--yes")
        assert done.code == 8 and "fewer than 2 living copies" in done.err
        assert fake.calls == []
        assert dr("node", *words, "--yes", "--force").code == 0
        fake.calls.clear()


def test_ring_commit_with_too_few_live_replicas_needs_force(
    dr: Command, fragile: Threaded, fake: FakeCluster
) -> None:
    """After an interrupted drain and three node failures, `ring commit` needs --force."""
    for name in ("n2", "n3", "n4"):
        fragile.run(fragile.cluster.kill_node(name))

    async def weigh() -> None:
        node, pool = fragile.cluster.nodes["n1"], fragile.cluster.coordinators.values()
        node.weigh(0.25)
        await until(lambda: all(one.view.nodes()[node.me].weight == 0.25 for one in pool))

    fragile.run(weigh())
    done = dr("ring", "commit", "--yes")
    assert done.code == 8 and "fewer than 2 living copies" in done.err
    assert fake.calls == []
    done = dr("ring", "commit", "--yes", "--force", "--json")
    assert done.code == 0 and done.json["moves"] > 0
    assert fake.calls == [("commit", True)]


def test_drain_and_remove_of_down_node_exit_4(
    dr: Command, fragile: Threaded, fake: FakeCluster
) -> None:
    fragile.run(fragile.cluster.kill_node("n2"))
    for words in (("drain", "n2"), ("remove", "n2")):
        done = dr("node", *words, "--yes")
        assert done.code == 4 and "'n2' is down" in done.err and "replace it" in done.err
    assert fake.calls == []


@pytest.mark.parametrize("words", CHANGES, ids=" ".join)
def test_interrupted_node_change_says_that_transfers_continue(
    dr: Command, carts: Threaded, fake: FakeCluster, words: tuple[str, ...]
) -> None:
    """The first Ctrl-C interrupts the command, although asyncio would defer it until the end."""
    fake.interrupted = True
    done = dr("node", *words, "--yes")
    assert done.code == 130 and "the transfers continue" in done.err
    how = {"add": "ring transfers", "drain": "ring transfers", "remove": "node remove n2"}
    assert f"dynamo-ray {how.get(words[0], 'status --json')}" in done.err


def test_node_add_past_wait_limit_exits_9(dr: Command, carts: Threaded, fake: FakeCluster) -> None:
    fake.failure = TimeoutError("3 copies are still on their way")
    done = dr("node", "add", "--yes", "--wait", "1")
    assert done.code == 9 and "3 copies are still on their way" in done.err
    assert "ring commit" in done.err


def test_ring_transfers_exits_0_when_nothing_moves(dr: Command, carts: Threaded) -> None:
    done = dr("ring", "transfers", "--json")
    assert done.code == 0
    assert done.json == {"schema": "dynamo_ray.transfers/1", "left": 0, "giving": []}
    assert dr("ring", "transfers").out == b"no copy of a partition is moving\n"


def test_command_that_lists_ring_transfers_exits_with_code_9_while_some_are_pending(
    dr: Command, fragile: Threaded
) -> None:
    """A transfer to a down node stays pending, so `ring transfers` exits with 9."""
    cluster = fragile.cluster
    source, away = cluster.nodes["n1"], cluster.nodes["n5"].me
    fragile.run(cluster.kill_node("n5"))

    async def transfer_request() -> None:
        ring, slots = source.ring, range(len(source.ring.slots))
        slot = next(
            slot
            for slot in slots
            if ring.slots[slot] == source.me and away not in ring.owners(slot // ring.copies)
        )
        source.learn(source.placement.with_transfer_requests([(slot, away)], os.urandom(8)))

    fragile.run(transfer_request())
    shown = dr("ring", "transfers", "--json")
    assert shown.code == 9 and shown.json["left"] == 1
    (giving,) = shown.json["giving"]
    assert (giving["name"], giving["left"], giving["step"]) == ("n1", 1, None)
    assert giving.keys() == {"name", "partition", "to", "step", "left", "given", "keys", "bytes"}
    done = dr("ring", "transfers")
    assert done.code == 9 and b"copies of partitions still to move: 1" in done.out
    fragile.run(cluster.start_node("n5"))
    assert dr("ring", "transfers", "--watch").code == 0


def test_progress_bar_shows_the_share_of_copies_moved(monkeypatch: pytest.MonkeyPatch) -> None:
    lines: list[str] = []
    monkeypatch.setattr(changes.render, "LINE_EVERY_S", 0)
    monkeypatch.setattr(changes.render, "log", lines.append)
    bar = changes.TransferBar("moving", 1.0)
    for left in (0, 768, 192):
        bar.moved(left, 0)
    assert [line.split()[1] for line in lines] == ["0%", "75%"]


def test_only_a_node_with_weight_zero_is_reported_as_drained(
    dr: Command, carts: Threaded, fake: FakeCluster
) -> None:
    assert "n2 is drained" in dr("node", "drain", "n2", "--yes").err
    assert "drain" not in dr("node", "drain", "n2", "--weight", "2", "--yes").err
