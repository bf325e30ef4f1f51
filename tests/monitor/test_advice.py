"""Tests of what errors, `status`, the live page and the metrics advise about a cluster."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from cli.monitor.status_warnings import warnings_of
from dynamo_ray.admin.status import NodeStatus
from dynamo_ray.core.membership.rolling import restart_blockers
from dynamo_ray.core.node.dead_data import split_of
from dynamo_ray.core.settings import Settings, Times
from dynamo_ray.errors import BatchError, ClusterFullError
from dynamo_ray.monitor.health import health_of
from dynamo_ray.monitor.history import History
from dynamo_ray.monitor.samples import Sample
from tests.monitor.samples import coordinator, node, sample
from tests.server.node.full_nodes import little_memory, status_of
from tests.support.loopback import Gate, Loopback, run, until

WAITING = "dynamo_tombstones_waiting"
COMMAND = "`dynamo-ray settings -c shop times.grace_s=3600 --force`"


def said(taken: Sample, grace_s: float = Times().grace_s) -> tuple[str, str]:
    """Return the warnings of `status`, and the text of the live page."""
    history, status = History(), replace(taken.status, grace_s=grace_s)
    history.add(replace(taken, status=status))
    return "\n".join(warnings_of(status, {})), " ".join(health_of(history))


def holding(live: int, dead: int, kept: int) -> NodeStatus:
    """Return a node with a limit of 100 MB, given its megabytes."""
    sizes = {
        "live": live,
        "dead": dead,
        "kept_for_backups": kept,
        "used": live + dead,
        "bound": 100,
    }
    memory = {name: size * 10**6 for name, size in sizes.items()}
    return node("n1", memory=memory | {"is_nearly_full": live + dead >= 80})


@pytest.mark.parametrize(
    ("first", "last", "advice"),
    [
        (holding(95, 5, 5), node("n3"), "delete keys"),
        (holding(20, 80, 10), node("n3"), "80 % of the data's memory, and leave by themselves"),
        (holding(20, 80, 0), NodeStatus("n3", "down"), "so bring back n3"),
        (holding(0, 100, 90), node("n3"), COMMAND),
        (holding(10, 30, 30), node("n3"), f"for 10 days; to remove them sooner, run {COMMAND}"),
    ],
)
def test_advice_depends_on_what_takes_the_memory(first, last, advice) -> None:
    for text in said(sample(1, first, node("n2"), last)):
        assert text.count(advice) == 1
        if first.memory["is_nearly_full"]:
            assert ("delete keys" in text) == bool(first.memory["live"])
            assert text.index("node_memory=") < text.index(advice)


@pytest.mark.parametrize(
    ("first", "grace_s"),
    [(holding(40, 30, 30), 9999), (holding(0, 1, 1), 9999), (holding(0, 90, 90), 300)],
)
def test_shorter_grace_is_not_recommended_if_it_gains_little(first, grace_s) -> None:
    assert "grace_s" not in "".join(said(sample(1, first, node("n2"), node("n3")), grace_s))


@pytest.mark.parametrize("live_keys", [4, 5])
def test_waiting_tombstones_are_reported_with_the_time_left_and_the_command(live_keys) -> None:
    first = node("n1", keys=5, live_keys=live_keys, memory={"lasts_s": 9000})
    second = node("n2", keys=0, live_keys=0, memory={"lasts_s": 7200})
    pool, are_waiting = [coordinator(suspected={"n3": 300.0})], live_keys < 5
    taken = sample(1, first, second, NodeStatus("n3", "down"), coordinators=pool)
    for text in said(taken):
        assert ("the memory of n2 lasts 2 h 0 min" in text) == are_waiting
        assert "n3 is lost for good, run `COMMAND`; that loses RISK" in text
    rows = [row for of in taken.numbers().values() for row in of.get(WAITING, ())]
    assert rows == [["n3", "COMMAND", 1]] * are_waiting
    assert taken.numbers()["n2"]["dynamo_memory_left_seconds"] == [[7200]]


@pytest.mark.parametrize(
    ("state", "reports", "is_named"),
    [
        ("down", [{"n2": 300, "n3": 900}], True),
        ("down", [{"n2": 3, "n3": 900}], False),
        ("down", [{"n2": 900, "n3": 900}, {"n3": 900}], False),
        ("down", [], False),
        ("silent", [{"n2": 900, "n3": 900}], False),
    ],
)
def test_command_that_loses_data_is_named_only_after_a_long_outage(state, reports, is_named):
    pool = [coordinator(f"c{at}", suspected=one) for at, one in enumerate(reports, 1)]
    nodes = node("n1"), NodeStatus("n2", state), NodeStatus("n3", "down")
    for text in said(sample(1, *nodes, coordinators=pool)):
        assert ("COMMAND" in text) == is_named


@pytest.mark.parametrize("first", [holding(95, 5, 5), holding(0, 100, 90)])
def test_advice_in_an_outage_names_only_what_works_then(first) -> None:
    for text in said(sample(1, first, node("n2"), NodeStatus("n3", "down"))):
        assert "node_memory=" in text and "node add" not in text and "grace_s" not in text


def test_split_includes_exact_keys_and_is_empty_for_a_node_that_does_not_tell() -> None:
    bare = {"keys": 10, "live_keys": 6}
    report = bare | {"live_memory": 600, "dead_memory": 400, "garbage": {"kept_for_backups": 3}}
    report["exact"] = {"live_memory": 1, "dead_memory": 2}
    assert split_of(report) == {"live": 601, "dead": 402, "kept_for_backups": 300}
    assert split_of(bare) == {}


@pytest.mark.parametrize(
    ("lacks", "live_keys", "blocks"),
    [("memory", 50, False), ("memory", 99, True), ("disk", 0, True)],
)
def test_node_full_of_dead_keys_allows_the_restart_that_frees_it(lacks, live_keys, blocks) -> None:
    status = {"state": "up", "lacks": lacks, "keys": 100, "live_keys": live_keys}
    assert any(restart_blockers({"n1": status}, 0)) == blocks


def test_clocks_that_were_all_set_back_need_no_repair() -> None:
    nodes = [node(name, clock_offset_s=-72.0) for name in ("n1", "n2", "n3")]
    for text in said(sample(1, *nodes)):
        assert "by itself in 2 h 0 min" in text and "NTP" not in text


def test_machine_with_a_wrong_clock_is_named_once() -> None:
    wrong = {"machine": "east", "clock_offset_s": -7200.0}
    nodes = node("n1", address="10.0.0.1:7", clock_offset_s=0.0), node("n2", **wrong), node("n3")
    taken = sample(1, *nodes, coordinators=[coordinator(**wrong)])
    for text in said(taken):
        assert text.count("clock of") == 1 and "east (n2 and c1) is 2 h 0 min behind" in text
    rows = [taken.numbers()[one.name].get("dynamo_clock_offset_seconds") for one in nodes]
    assert rows == [[["10.0.0.1", 0.0]], [["east", -7200.0]], None]


@pytest.mark.extended
def test_full_cluster_explains_itself_and_resumes_once_its_dead_keys_have_left(
    tmp_path: Path, monkeypatch
) -> None:
    async def scenario() -> None:
        settings = Settings(partitions=2, times=Times(purge_s=30, grace_s=60))
        with monkeypatch.context() as patch:
            little_memory(patch, "1MB")
            async with Loopback(tmp_path, 3, 1, settings) as cluster:
                await fill_and_wait(cluster)

    async def fill_and_wait(cluster: Loopback) -> None:
        client = await cluster.connect()
        with pytest.raises(BatchError):
            for batch in range(100):
                await client.put_many({f"{batch}:{i}": bytes(5000) for i in range(9)}, ttl_s=5)
        for wait_s, advice in (
            (2, "applied: raise the limit .*, or delete keys .*usage"),
            (5, "leave by themselves"),
        ):
            await asyncio.sleep(wait_s)
            with pytest.raises(ClusterFullError, match=advice):
                await client.put("new", b"v")
        for one in (await status_of(cluster, client)).nodes:
            assert one.memory["live"] < 10_000 < 900_000 < one.memory["dead"]
        await until(lambda: all(n.node.admission.has_capacity for n in cluster.nodes.values()), 300)
        await client.put("new", b"v", w=3)

    run(scenario())


def test_silent_node_is_explained() -> None:
    warnings, _ = said(sample(1, node("n1"), NodeStatus("n2", "silent"), node("n3")))
    assert "n2 is silent: it lacks CPU time" in warnings


def test_slow_member_is_named_everywhere_and_the_cluster_stays_healthy() -> None:
    nodes = node("n1", fsync_ms=1.0), node("n2", fsync_ms=750.0), node("n3", fsync_ms=1.0)
    taken = sample(1, *nodes)
    warnings, page = said(taken)
    for text in warnings, page:
        assert text.count("n2 is slow because of its disk: an fsync takes 750 ms") == 1
    assert page.startswith("warn n2 is slow; reads and writes go on.")
    shown = taken.status.to_dict()
    assert shown["healthy"] and [one["cause"] for one in shown["slow_members"]] == ["disk"]
    rows = [taken.numbers()[one.name].get("dynamo_member_slow") for one in nodes]
    assert rows == [None, [["disk", 1]], None]


@pytest.mark.parametrize("durability", ["memory", "written", "synced"])
def test_age_of_the_oldest_unsynced_write_is_shown_while_the_disk_lags(
    tmp_path: Path, durability: str
) -> None:
    async def scenario() -> list[Sample]:
        settings = Settings(n=1, r=1, w=1, partitions=1, durability=durability)
        async with Loopback(tmp_path, 1, 1, settings) as cluster:
            client, server, disk = await cluster.connect(), cluster.nodes["n1"], Gate()
            taken = []

            async def look_after(seconds: float) -> None:
                await asyncio.sleep(seconds)
                fields = {name: server.summary()[name] for name in ("unsynced_s", "sync_s")}
                taken.append(sample(1, node("n1", **fields), node("n2"), node("n3")))

            await client.put("synced long ago", b"")
            await look_after(60)
            sync = server.storage.sync
            vars(server.storage)["sync"] = lambda: (disk.wait(), sync())
            disk.clear()
            for pause_s in (2, 4):
                put = asyncio.ensure_future(client.put("k", b"", timeout_s=20))
                await look_after(pause_s)
                assert put.done() == (durability != "synced")
            disk.set()
            await put
            await look_after(2)
        return taken

    taken = run(scenario())
    ages = [one.numbers()["n1"]["dynamo_unsynced_age_seconds"][0][0] for one in taken]
    assert ages == pytest.approx([0, 0, 0, 0] if durability == "synced" else [0, 2, 6, 0], abs=0.3)
    for one, age_s in zip(taken, ages, strict=True):
        for text in said(one):
            assert ("s ago are not yet on the disk of n1" in text) == (age_s > 3)
