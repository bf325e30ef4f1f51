"""Tests of adding, removing and replacing nodes while clients read and write."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.core.anti_entropy.rebuild import Rebuild
from dynamo_ray.core.membership.membership import View, merge_views
from dynamo_ray.core.membership.ring import Member, partition_of
from dynamo_ray.core.messages.effects import Grant
from dynamo_ray.core.messages.messages import Refused
from dynamo_ray.core.messages.repair import CommitTransfer, Offer, TransferCommitted
from dynamo_ray.core.settings import Settings, Times
from dynamo_ray.server.gossip_driver import GossipDriver
from dynamo_ray.server.member_server import monotonic_ms
from dynamo_ray.server.node.storage import NodeStorage
from tests.server.joining import SETTINGS, balanced, join, start
from tests.support.load import Load
from tests.support.loopback import Loopback, run, until

KEYS = {f"key:{i}": b"%d" % i * 20 for i in range(600)}


def owned(cluster: Loopback) -> dict[str, int]:
    return {name: len(server.node.replica.owned) for name, server in cluster.nodes.items()}


@pytest.mark.extended
def test_a_node_joins_under_load_and_gets_its_share(tmp_path: Path) -> None:
    async def main() -> None:
        async with Loopback(tmp_path, nodes=5, settings=SETTINGS) as cluster:
            client = await cluster.connect()
            await client.put_many(KEYS)
            async with Load(client, workers=4) as load:
                await load.more(50)
                await join(cluster, "n6")
                await balanced(cluster)
                await load.more(50)
            assert load.errors == []
            await load.check(client, siblings=True)  # a retry may have created a sibling
            assert owned(cluster)["n6"] == 16
            found = await client.get_many(list(KEYS))
            assert {key: one.value for key, one in found.items()} == KEYS

    run(main())


@pytest.mark.extended
def test_node_is_drained_and_removed_under_load(tmp_path: Path) -> None:
    async def main() -> None:
        async with Loopback(tmp_path, nodes=5, settings=SETTINGS) as cluster:
            client = await cluster.connect()
            await client.put_many(KEYS)
            async with Load(client, workers=4) as load:
                going = cluster.nodes["n2"]
                going.weigh(0.0)
                await balanced(cluster)
                await until(lambda: not len(going.node.replica.hints), 10)
                assert not going.node.replica.owned
                cluster.nodes["n1"].learn(View(removals={going.me: b""}))
                await until(lambda: going.status()["state"] == "removed")
                await until(
                    lambda: all(going.me not in s.peers for s in cluster.coordinators.values())
                )
                await cluster.kill_node("n2")
                await load.more(50)
            assert load.errors == []
            await load.check(client, siblings=True)  # a retry may have created a sibling
            found = await client.get_many(list(KEYS), r=3, strict=True)
            assert {key: one.value for key, one in found.items()} == KEYS

    run(main())


@pytest.mark.extended
def test_former_owner_deletes_data_of_partitions_it_gave_away(tmp_path: Path) -> None:
    async def main() -> None:
        async with Loopback(tmp_path, nodes=4, settings=SETTINGS) as cluster:
            client = await cluster.connect()
            await client.put_many(KEYS)
            await join(cluster, "n5")
            await balanced(cluster)

            def are_owned() -> bool:
                return all(
                    not of or partition in server.node.replica.owned
                    for server in cluster.nodes.values()
                    for partition, of in enumerate(server.node.replica.maps)
                )

            await until(are_owned, 20)

    run(main())


@pytest.mark.extended
def test_ownership_changes_are_pushed_to_all_members_without_periodic_gossip(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """New owners are pushed to all members, so that no request goes to a former owner.

    The cluster is small enough that the random choice of peers reaches every member.
    """

    async def main() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1, settings=SETTINGS) as cluster:
            monkeypatch.setattr(
                GossipDriver, "on_tick", lambda self, now_s: None
            )  # disable digests
            await join(cluster, "n4")
            await cluster.settled()
            exchanges: list[bytes] = []  # view exchanges, which follow a refusal
            monkeypatch.setattr(cluster.coordinators["c1"], "exchange", exchanges.append)
            await balanced(cluster, 10)
            assert owned(cluster)["n4"] == 24
            await (await cluster.connect()).put_many(KEYS)
            assert exchanges == []

    run(main())


@pytest.mark.extended
def test_a_dead_node_is_replaced_under_load(tmp_path: Path) -> None:
    async def main() -> None:
        async with Loopback(tmp_path, nodes=5, settings=SETTINGS) as cluster:
            client = await cluster.connect()
            await client.put_many(KEYS)
            async with Load(client, workers=4) as load:
                old = cluster.nodes["n2"].me
                await cluster.kill_node("n2")
                await load.more(50)
                known = next(iter(cluster.nodes.values())).view
                new = Member(os.urandom(8), "n6")
                server = await start(
                    cluster, new, merge_views(known, View(removals={old: new.node}))
                )
                await until(lambda: len(server.node.replica.owned) in (19, 20), 10)
                await until(lambda: not server.node.replica.in_doubt, 20)
                await until(lambda: not server.node.background.source.closed, 10)
                await load.more(50)
            assert load.errors == []
            await load.check(client, siblings=True)
            await until(lambda: not cluster.hints(), 10)
            assert {s.ring.epoch for s in cluster.nodes.values()} == {server.ring.epoch}
            held = server.node.replica.maps
            for key in KEYS:
                partition = partition_of(key.encode(), 32)
                assert (key.encode() in held[partition]) == (partition in server.node.replica.owned)

    run(main())


def test_partition_transfer_does_not_wait_for_the_periodic_fsync(tmp_path: Path) -> None:
    """A transfer requests its own fsync, because the partition refuses writes until then."""

    async def main() -> None:
        settings = Settings(n=1, r=1, w=1, partitions=16, times=Times(sync_s=600.0))
        async with Loopback(tmp_path, nodes=1, settings=settings) as cluster:
            client = await cluster.connect()
            await client.put_many(KEYS)
            await join(cluster, "n2")
            await balanced(cluster, 20)
            assert owned(cluster) == {"n1": 8, "n2": 8}

    run(main())


def test_joining_node_commits_several_partition_transfers_per_disk_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The commits of several transfers share a disk write, as their partitions wait for it."""

    async def main() -> None:
        settings = Settings(n=1, r=1, w=1, partitions=32)
        async with Loopback(tmp_path, nodes=1, settings=settings) as cluster:
            batch_sizes: list[int] = []
            original = NodeStorage.grant

            def grant(storage: NodeStorage, promises: Sequence[Grant]) -> bool:
                batch_sizes.append(len(promises))
                return original(storage, promises)

            monkeypatch.setattr(NodeStorage, "grant", grant)
            await join(cluster, "n2")
            await balanced(cluster, 20)
            assert sum(batch_sizes) == 16 and len(batch_sizes) < 8

    run(main())


@pytest.mark.extended
def test_replacement_node_restarted_before_copying_its_data_still_counts_as_incomplete(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A replacement node that restarts before it has copied its data still counts as incomplete.

    The doubt must be persisted, because the disk records none for a partition that the node once
    gave away or promised to keep.
    """

    async def main() -> None:
        async with Loopback(tmp_path, nodes=4, settings=SETTINGS) as cluster:
            client = await cluster.connect()
            await client.put_many(KEYS)
            replacement, old = cluster.nodes["n4"], cluster.nodes["n2"].me
            await cluster.kill_node("n2")
            monkeypatch.setattr(Rebuild, "on_tick", lambda *args: [])
            replacement.learn(View(removals={old: replacement.me}))
            await until(lambda: replacement.node.replica.in_doubt, 10)
            await until(
                lambda: (
                    replacement.node.background.source.is_idle
                    and not replacement.node.background.source.closed
                ),
                10,
            )
            doubted = replacement.node.replica.in_doubt
            await cluster.kill_node("n4")
            again = await cluster.start_node("n4", first_start=False)
            assert again.node.replica.in_doubt == doubted
            monkeypatch.undo()
            nodes = cluster.nodes.values()  # the other nodes inherited slots too
            await until(lambda: not any(one.node.replica.in_doubt for one in nodes), 20)
            await cluster.settled()
            found = await client.get_many(list(KEYS), r=2, strict=True)
            assert {key: one.value for key, one in found.items()} == KEYS

    run(main())


class Source:
    """A fake connection from a transfer's source that records the replies sent to it."""

    role = "peer"

    def __init__(self) -> None:
        self.answers: list[Any] = []

    def reply(self, *answer: object) -> None:
        self.answers.append(answer)


@pytest.mark.extended
def test_late_commit_of_a_partition_transfer_does_not_mark_a_rebuilding_replica_as_complete(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that replaces a transfer's source must still rebuild after its late commit.

    The target's disk stalls after `CommitTransfer`, and the source dies meanwhile. The delayed
    promise must not mark the partition as complete, either in memory or after a restart.
    """

    async def main() -> None:
        async with Loopback(tmp_path, nodes=4, settings=SETTINGS) as cluster:
            client = await cluster.connect()
            await client.put_many(KEYS)
            replacement, old = cluster.nodes["n4"], cluster.nodes["n2"].me
            owned = replacement.node.replica.owned
            slot = next(
                at
                for at, owner in enumerate(replacement.ring.slots)
                if owner == old and at // 3 not in owned
            )
            await cluster.kill_node("n2")
            monkeypatch.setattr(Rebuild, "on_tick", lambda *args: [])
            source, run_prepared, waiting = Source(), replacement.log.run_prepared, []

            async def late(*acts: Any) -> Any:
                waiting.append(None)
                if len(waiting) == 1:  # delay the promise until the doubt is on disk
                    await until(lambda: slot // 3 in replacement.storage.store.doubted, 10)
                return await run_prepared(*acts)

            monkeypatch.setattr(replacement.log, "run_prepared", late)
            (offered,) = replacement.node.background.target.on_offer(
                "", Offer(slot // 3, slot, 1), monotonic_ms()
            )
            commit = CommitTransfer(slot // 3, slot, 1, offered.message.token)
            replacement.perform(
                replacement.node.background.target.on_commit(
                    replacement.request_metrics.asked(source, 1, commit), commit
                )
            )
            await until(lambda: waiting)
            replacement.learn(View(removals={old: replacement.me}))
            await until(
                lambda: (
                    replacement.node.background.source.is_idle
                    and not replacement.node.background.source.closed
                ),
                10,
            )
            await until(lambda: source.answers, 10)
            assert slot // 3 in replacement.node.replica.in_doubt
            await cluster.kill_node("n4")
            again = await cluster.start_node("n4", first_start=False)
            assert slot // 3 in again.node.replica.in_doubt

    run(main())


def test_partition_transfer_is_not_committed_unless_the_target_saved_the_commit_to_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A transfer's commit that was left out of the disk write is refused, even if valid later."""

    async def main() -> None:
        async with Loopback(tmp_path, nodes=1, settings=Settings(n=1, r=1, w=1)) as cluster:
            target, source = await join(cluster, "n2"), Source()
            machine, original = target.node.background.target, target.storage.grant
            persisted: list[int] = []

            def grant(promises: Sequence[Grant]) -> bool:
                persisted.extend(one.slot for one in promises)
                return original(promises)

            monkeypatch.setattr(target.storage, "grant", grant)
            monkeypatch.setattr(machine, "is_current", lambda one: one.slot == 1 or bool(persisted))
            for slot in (0, 1):
                (offered,) = machine.on_offer("", Offer(slot, slot, 1), monotonic_ms())
                commit = CommitTransfer(slot, slot, 1, offered.message.token)
                target.perform(
                    machine.on_commit(target.request_metrics.asked(source, slot, commit), commit)
                )
            await until(lambda: len(source.answers) == 2, 10)
            kinds = {call: kind for call, kind, _ in source.answers}
            assert persisted == [1] and kinds == {0: Refused.KIND, 1: TransferCommitted.KIND}

    run(main())


@pytest.mark.extended
def test_cluster_restarts_with_same_owners_and_data(tmp_path: Path) -> None:
    async def main() -> None:
        async with Loopback(tmp_path, nodes=4, settings=SETTINGS) as cluster:
            client = await cluster.connect()
            await client.put_many(KEYS)
            await join(cluster, "n5")
            await balanced(cluster)
            before = cluster.nodes["n1"].ring.epoch
            await until(lambda: all(s.node.is_view_saved for s in cluster.nodes.values()))
            newcomer = next(m for m in cluster.nodes["n5"].ring.members if m.name == "n5")
            await cluster.kill_all()
            await start(cluster, newcomer, View())
            await cluster.start_all()
            await until(lambda: {s.ring.epoch for s in cluster.nodes.values()} == {before}, 10)
            again = await cluster.connect()
            found = await again.get_many(list(KEYS), r=3, strict=True)
            assert {key: one.value for key, one in found.items()} == KEYS

    run(main())


def test_source_of_a_transfer_announces_the_new_owner_directly_to_all_coordinators(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with Loopback(tmp_path, nodes=4, coordinators=2, settings=SETTINGS) as cluster:
            await cluster.settled()
            monkeypatch.setattr(GossipDriver, "on_tick", lambda self, now_s: None)
            monkeypatch.setattr("dynamo_ray.server.gossip_driver.FAN_OUT", 0)
            source = cluster.nodes["n1"]
            slot = source.ring.slots_of(source.me)[0]
            target = source.ring.preference(slot // source.ring.copies)[-1]
            source.learn(source.placement.with_transfer_requests([(slot, target)], b"1"))
            others = cluster.coordinators.values()
            await until(lambda: all(one.ring.slots[slot] == target for one in others), 20)

    run(main())
