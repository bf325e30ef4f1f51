"""Regression tests that replay the exact faults of simulations that once failed."""

from dataclasses import dataclass, replace

import pytest

from dynamo_ray.core.messages.messages import Code, Merge, Mint
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.mint import CONCURRENT
from dynamo_ray.server.node.storage import NodeStorage
from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.network import LinkQuality
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.run import Run, run_seed
from dynamo_ray.sim.workloads.clients import Worker

pytestmark = pytest.mark.extended

MS = 1000


@dataclass(frozen=True)
class Story:
    """A simulator run that once broke a rule, with a description of the bug."""

    name: str
    seed: int
    plan: Plan
    schedule: tuple[Fault, ...]
    scenario: str


DISKS = Plan(
    durability="written",
    real_storage=True,
    clients=3,
    operations=12,
    think_us=60 * MS,
    strict_share=1.0,
    suspect_s=0.3,
)
STORIES = (
    Story(
        "undone after its append",
        179,
        Plan(
            nodes=2,
            zones=2,
            coordinators=1,
            n=1,
            r=1,
            w=1,
            partitions=2,
            durability="synced",
            keys=2,
            styles=("cart", "set"),
            clients=4,
            operations=12,
            think_us=60 * MS,
            repeats=0,
            append_us=20 * MS,
            sync_us=500,
            suspect_s=0.3,
            sync_s=0.2,
            link_quality=LinkQuality(delay_us=3000, tail_us=500),
        ),
        (
            Fault("full", "n2", at_us=410_950, for_us=591_830),
            Fault("power", "n1", at_us=1_341_807, for_us=280_299),
        ),
        "At durability `synced`, a mint was waiting for its fsync when the next append failed. "
        "The rollback removed it from memory although it was logged, and it was then "
        "acknowledged.",
    ),
    Story(
        "refused by the second coordinator",
        18,
        Plan(
            nodes=1,
            coordinators=3,
            n=1,
            r=1,
            w=1,
            durability="synced",
            clients=4,
            operations=5,
            think_us=5 * MS,
            timeout_ms=1500,
            repeats=0,
            strict_share=0.0,
            context_share=0.9,
            delete_share=0.0,
            append_us=20 * MS,
            sync_us=60 * MS,
            sync_s=0.2,
            link_quality=LinkQuality(delay_us=500, tail_us=50, slow_share=0.2, slow_us=900 * MS),
        ),
        (
            Fault("coordinator", "c2", after=("c2", "ClientPut", 1), for_us=52_940),
            Fault("coordinator", "c1", after=("c1", "ClientPut", 1), for_us=52_940),
            Fault("crash", "n1", after=("n1", "Mint", 1), for_us=86_221),
        ),
        "A coordinator crashed after sending a mint, and the node after logging it. The next "
        "coordinator reached no node and reported the put as not applied, which the client passed "
        "on.",
    ),
    Story(
        "a copy without a hint for ever",
        555,
        Plan(
            durability="written",
            nodes=2,
            zones=3,
            n=1,
            r=1,
            w=1,
            partitions=8,
            keys=3,
            styles=("cart", "set", "concurrent"),
            clients=4,
            operations=23,
            think_us=60 * MS,
            timeout_ms=300,
            repeats=0,
            strict_share=0.0,
            context_share=0.9,
            delete_share=0.4,
            append_us=50,
            sync_us=5000,
            hint_bytes=400,
            sync_s=0.2,
            link_quality=LinkQuality(delay_us=3000, tail_us=500, kept_by_cut=0.0),
        ),
        (
            Fault("full", "n2", at_us=800_000, for_us=150_000),
            Fault("full", "n1", after=("n2", "Merge", 1), for_us=364_408),
        ),
        "A stand-in delivered a copy while its own disk was full, so the deletion was rolled "
        "back. The copy was restored without its hint and would never have been deleted.",
    ),
    Story(
        "nothing in the log, and sure of it",
        1,
        replace(DISKS, durability="memory", sync_s=5.0),
        (
            Fault("full", "n1", at_us=1, for_us=700 * MS),
            Fault("power", "n1", at_us=500 * MS, for_us=50 * MS),
        ),
        "At durability `memory`, a node acknowledged writes while its disk was full. After a "
        "power loss its log was as empty as a new node's, so it doubted no partition.",
    ),
    Story(
        "torn, or not read whole",
        4,
        replace(DISKS, nodes=4, clients=3, operations=10, think_us=30 * MS),
        tuple(Fault("unreadable", "n1", at_us=at * MS, for_us=60 * MS) for at in (150, 350, 550)),
        "Recovery got a short read of the newest segment and mistook it for a torn tail. It "
        "truncated acknowledged records and doubted no partition.",
    ),
    Story(
        "a coordinator that knew nobody who was left",
        5148,
        Plan(
            durability="written",
            nodes=1,
            n=1,
            r=1,
            w=1,
            newcomers=2,
            clients=3,
            operations=20,
            think_us=150 * MS,
        ),
        (
            Fault("join", "n1", at_us=250 * MS),
            Fault("replace", "n1", at_us=600 * MS),
            Fault("coordinator", "c2", at_us=1500 * MS, for_us=500 * MS),
        ),
        "A coordinator restarted with its original view, whose nodes had all been removed, and "
        "never found the cluster. Commands should update the coordinators' views, but did not "
        "here.",
    ),
    Story(
        "replaced twice, and told of it piece by piece",
        1,
        Plan(
            durability="written",
            nodes=4,
            n=1,
            r=1,
            w=1,
            newcomers=2,
            clients=3,
            operations=25,
            partitions=1,
            think_us=30 * MS,
            strict_share=0.0,
            context_share=0.2,
            delete_share=0.0,
            suspect_s=0.3,
        ),
        tuple(Fault("oust", "n1", at_us=at * MS) for at in (300, 340)),
        "A replaced node learned the new owners of its slots before it learned of its "
        "replacement. It deleted its data as if it had transferred them, although no other node "
        "had a copy.",
    ),
    Story(
        "a promise that stood in the way",
        772,
        Plan(
            nodes=5,
            zones=2,
            durability="synced",
            keys=2,
            clients=4,
            think_us=20 * MS,
            timeout_ms=300,
            repeats=0,
            strict_share=1.0,
            odd_quorums=0.3,
            delete_share=0.0,
            many_share=0.2,
            link_quality=LinkQuality(delay_us=100, tail_us=50, loss=0.02, kept_by_cut=1.0),
            append_us=20 * MS,
            sync_us=5 * MS,
            hint_bytes=1,
            sync_s=0.2,
            newcomers=3,
        ),
        (
            Fault("pause", "n4", at_us=131_352, for_us=84_138),
            Fault("oust", "n3", at_us=135_370),
            Fault("power", "n2", at_us=678_496, for_us=21_335),
            Fault("oust", "n3", at_us=763_876),
            Fault("full", "n5", at_us=708_973, for_us=39_675),
            Fault("pause", "n3", at_us=56_536, for_us=44_607),
            Fault("split", "n5", at_us=486_214, for_us=51_852),
            Fault("oust", "n3", at_us=96_025),
        ),
        "A node promised to keep a slot, but the transfer request was superseded by one for an "
        "owner of that partition. The promise was never withdrawn, so the node refused other "
        "slots forever.",
    ),
    Story(
        "given to one that had been replaced",
        12,
        Plan(
            durability="written",
            nodes=2,
            coordinators=1,
            n=1,
            r=1,
            w=1,
            styles=("blind",),
            clients=4,
            operations=16,
            think_us=20 * MS,
            timeout_ms=700,
            strict_share=1.0,
            odd_quorums=0.0,
            context_share=0.9,
            delete_share=0.4,
            many_share=0.2,
            ttl_share=0.2,
            link_quality=LinkQuality(delay_us=3000, tail_us=500, slow_share=0.05, slow_us=900 * MS),
            skew_ms=3_600_000,
            append_us=500,
            sync_us=5 * MS,
            real_storage=True,
            tick_s=0.2,
            newcomers=2,
        ),
        (
            Fault("oust", "n2", at_us=127_594),
            Fault("wipe", "n2", at_us=155_005, for_us=415_555),
            Fault("leave", "n1", at_us=293_798),
            Fault("full", "n1", at_us=424_400, for_us=165_158),
            Fault("full", "n1", at_us=541_158, for_us=368_904),
            Fault("full", "n1", at_us=545_708, for_us=345_803),
            Fault("power", "n1", at_us=561_867, for_us=315_706),
        ),
        "With N=1, a node gave a partition to a node that had already been replaced. When it "
        "learned of the replacement, it still deleted its own copy.",
    ),
    Story(
        "an owner of whom nobody had heard",
        185,
        Plan(
            durability="written",
            nodes=2,
            zones=2,
            coordinators=3,
            n=1,
            r=1,
            w=1,
            partitions=2,
            keys=1,
            styles=("mixed",),
            operations=24,
            think_us=150 * MS,
            timeout_ms=300,
            repeats=0,
            strict_share=1.0,
            odd_quorums=0.0,
            context_share=0.2,
            delete_share=0.7,
            many_share=0.2,
            link_quality=LinkQuality(delay_us=500, tail_us=50, loss=0.02, kept_by_cut=1.0),
            append_us=50,
            tick_s=0.1,
            timeout_max_s=0.3,
            linger_s=0.3,
            purge_s=0.05,
            grace_s=0.5,
            newcomers=3,
        ),
        (
            Fault("pause", "n2", at_us=296_979, for_us=5_567_261),
            Fault("replace", "n2", at_us=1_063_722),
            Fault("pause", "n1", for_us=1_373_833, after=("n1", "appended", 2)),
            Fault("split", "n1", at_us=3_270_252, for_us=6_996_165),
        ),
        "A node learned that a slot had a new owner before it had that owner's record. It treated "
        "the slot as its own and accepted writes that the real owner never saw.",
    ),
    Story(
        "let go of, and not synced",
        910872,
        Plan(
            nodes=1,
            n=1,
            r=1,
            w=1,
            partitions=1,
            durability="synced",
            keys=5,
            styles=("concurrent", "blind", "set", "concurrent", "set"),
            clients=3,
            operations=30,
            think_us=150 * MS,
            timeout_ms=300,
            odd_quorums=0.0,
            context_share=0.2,
            delete_share=0.3,
            link_quality=LinkQuality(delay_us=3000),
            sync_us=60 * MS,
            real_storage=True,
            timeout_max_s=0.3,
            linger_s=0.1,
            grace_s=0.05,
        ),
        (
            Fault("crash", "n1", at_us=455_620, for_us=1_669_194),
            Fault("split", "n1", at_us=5_688_287, for_us=1_820_552),
            Fault("crash", "n1", at_us=6_766_200, for_us=2_647_334),
        ),
        "A node pruned an old writer from a clock and was killed before the next fsync. The "
        "simulator mistook a long-replaced version for a write that recovery had lost.",
    ),
    Story(
        "replaced by what came before",
        3,
        Plan(
            durability="written",
            nodes=1,
            n=1,
            r=1,
            w=1,
            partitions=8,
            keys=12,
            styles=("blind",) * 12,
            clients=4,
            operations=40,
            think_us=20 * MS,
            timeout_ms=300,
            strict_share=1.0,
            odd_quorums=0.0,
            sync_us=20 * MS,
            real_storage=True,
        ),
        (Fault("crash", "n1", at_us=690 * MS, for_us=200 * MS),),
        "A snapshot held a state that was newer than the key's first record in the log. Recovery "
        "replayed that record and remembered the newer put as replaced.",
    ),
    Story(
        "power lost on the way of an answer",
        100065,
        Plan(
            durability="written",
            nodes=2,
            n=1,
            r=1,
            w=1,
            partitions=1,
            keys=3,
            styles=("set", "blind"),
            clients=4,
            operations=24,
            think_us=60000,
            timeout_ms=700,
            repeats=0,
            odd_quorums=0.0,
            delete_share=0.0,
            many_share=0.0,
            ttl_share=0.2,
            link_quality=LinkQuality(
                delay_us=3000,
                tail_us=5000,
                slow_share=0.2,
                slow_us=900000,
                loss=0.15,
                kept_by_cut=1.0,
            ),
            skew_ms=3600000,
            append_us=500,
            sync_us=5000,
            native=True,
            hint_bytes=1048576,
            sibling_bytes=400,
            suspect_s=0.3,
            newcomers=3,
            prefix_clients=2,
        ),
        (
            Fault("power", "n1", at_us=1718567, for_us=182526),
            Fault("full", "n2", at_us=2385364, for_us=385666),
            Fault("full", "n1", at_us=1650956, for_us=133519),
            Fault("power", "n1", at_us=1683945, for_us=460664),
            Fault("leave", "n2", at_us=64541, for_us=400194),
            Fault("leave", "n1", at_us=1265077, for_us=86440),
            Fault("leave", "n2", at_us=1943429, for_us=552478),
            Fault("leave", "n2", at_us=1514237, for_us=600730),
            Fault("oust", "n2", at_us=1951129, for_us=634502),
            Fault("split", "n2", at_us=222837, for_us=578350),
        ),
        "A node lost power after replying but before the client got its answer, over 900 ms "
        "links. Durability `written` allows it to lose that write, but the checker reported a "
        "broken quorum.",
    ),
    Story(
        "power lost on the way of an answer, with exact keys",
        100220,
        Plan(
            durability="written",
            nodes=6,
            zones=2,
            coordinators=1,
            r=1,
            w=3,
            partitions=1,
            keys=3,
            styles=("mixed", "blind"),
            operations=11,
            think_us=20000,
            timeout_ms=1500,
            repeats=2,
            odd_quorums=0.3,
            delete_share=0.4,
            many_share=0.2,
            ttl_share=0.2,
            link_quality=LinkQuality(
                delay_us=100, tail_us=500, slow_share=0.05, slow_us=20000, kept_by_cut=0.0
            ),
            skew_ms=50,
            append_us=500,
            sync_us=500,
            real_storage=True,
            native=True,
            hint_bytes=400,
            suspect_s=0.3,
            sync_s=0.2,
            exact_clients=4,
            exact_ttl_share=0.3,
            prefix_clients=2,
        ),
        (
            Fault("split", "n1", at_us=369915, for_us=2189102),
            Fault("power", "n2", at_us=349973, for_us=2121125),
            Fault("pause", "n2", for_us=2521810, after=("n2", "noted", 1)),
            Fault("pause", "n4", for_us=726287, after=("n4", "RecoverRegisters", 11)),
            Fault("power", "n6", for_us=712907, after=("c1", "ClientExact", 8)),
            Fault("pause", "n1", for_us=1164950, after=("c1", "ClientExact", 1)),
        ),
        "A node lost power while its reply was in flight, and owners of exact keys were paused.",
    ),
    Story(
        "judged by what it means",
        910511,
        Plan(
            nodes=4,
            coordinators=3,
            partitions=8,
            durability="synced",
            styles=("concurrent",),
            clients=4,
            operations=18,
            think_us=60000,
            timeout_ms=300,
            repeats=0,
            strict_share=0.0,
            odd_quorums=0.3,
            delete_share=0.7,
            many_share=0.0,
            ttl_share=0.5,
            link_quality=LinkQuality(
                delay_us=100,
                tail_us=50,
                slow_share=0.05,
                slow_us=900000,
                loss=0.15,
                kept_by_cut=1.0,
            ),
            skew_ms=5000,
            append_us=20000,
            sync_us=60000,
            real_storage=True,
            native=True,
            hint_bytes=400,
            sibling_bytes=400,
            suspect_s=0.3,
            tick_s=0.2,
            sync_s=0.2,
            # A call between nodes gets half of this time, and a vote may need two writes to this
            # disk, which take 160 ms.
            timeout_max_s=0.6,
            linger_s=0.3,
            purge_s=0.5,
            grace_s=0.5,
            repair_s=0.2,
            exact_clients=1,
            exact_keys=4,
            exact_ttl_share=0.3,
        ),
        (
            Fault("crash", "n3", for_us=267916, after=("c2", "ClientPut", 4)),
            Fault("crash", "n4", for_us=85647, after=("c1", "Minted", 4)),
            Fault("reset", "n3", at_us=861749, for_us=190440),
            Fault("reset", "n4", at_us=947395, for_us=621485),
            Fault("coordinator", "c2", for_us=253512, after=("n4", "Fetch", 5)),
            Fault("pause", "n4", for_us=453892, after=("n4", "Merged", 4)),
            Fault("pause", "n3", for_us=233824, after=("c1", "Minted", 3)),
        ),
        "A snapshot and the log recorded a purge in different steps. No write was missing, but "
        "the simulator compared the states and reported a loss.",
    ),
    Story(
        "a clock's writer was let go of",
        910872,
        Plan(
            nodes=1,
            zones=2,
            n=1,
            r=1,
            w=1,
            partitions=1,
            durability="synced",
            keys=7,
            styles=("concurrent", "blind", "set", "concurrent", "set", "cart"),
            clients=4,
            operations=34,
            think_us=150000,
            timeout_ms=300,
            strict_share=1.0,
            odd_quorums=0.0,
            context_share=0.2,
            delete_share=0.3,
            many_share=0.0,
            link_quality=LinkQuality(
                delay_us=3000, tail_us=500, slow_share=0.2, slow_us=200000, kept_by_cut=0.0
            ),
            append_us=500,
            sync_us=60000,
            real_storage=True,
            native=True,
            hint_bytes=1,
            sibling_bytes=400,
            suspect_s=1.5,
            sync_s=0.2,
            timeout_max_s=0.3,
            linger_s=0.1,
            purge_s=0.5,
            grace_s=0.05,
            exact_clients=4,
            prefix_clients=2,
        ),
        (
            Fault("crash", "n1", at_us=6766200, for_us=2647334),
            Fault("split", "n1", at_us=5688287, for_us=1820552),
            Fault("cut", "c1", at_us=4884522, for_us=510683, other="n1"),
            Fault("crash", "n1", at_us=455620, for_us=1669194),
            Fault("reset", "n1", at_us=7297328, for_us=2650506),
            Fault("crash", "n1", at_us=7797571, for_us=336599),
            Fault("full", "n1", at_us=7015822, for_us=1364518),
            Fault("power", "n1", for_us=2455257, after=("c1", "ClientExact", 9)),
            Fault("crash", "n1", for_us=1459091, after=("n1", "RecoveredRegisters", 5)),
            Fault("full", "n1", for_us=485934, after=("n1", "noted", 11)),
        ),
        "The simulator reported a loss after a clock was pruned of a writer whose versions had "
        "all been replaced.",
    ),
    Story(
        "a read in the middle of a reap",
        2840,
        Plan(
            nodes=6,
            zones=3,
            n=4,
            r=4,
            w=1,
            partitions=2,
            durability="synced",
            clients=3,
            operations=16,
            think_us=60000,
            timeout_ms=300,
            repeats=2,
            odd_quorums=0.3,
            context_share=0.9,
            delete_share=0.3,
            many_share=0.0,
            ttl_share=0.5,
            link_quality=LinkQuality(tail_us=50, slow_us=20000, loss=0.02, kept_by_cut=0.0),
            append_us=500,
            sync_us=60000,
            real_storage=True,
            hint_bytes=1048576,
            suspect_s=0.3,
            timeout_max_s=0.3,
            linger_s=0.1,
            purge_s=0.05,
            grace_s=0.05,
            repair_s=4.0,
        ),
        (
            Fault("cut", "n1", at_us=558841, for_us=2857708, other="n6"),
            Fault("power", "n4", at_us=619730, for_us=3002199),
            Fault("power", "n4", at_us=754848, for_us=4680491),
            Fault("fsync", "n6", at_us=898819, for_us=5431367),
            Fault("cut", "n4", at_us=754341, for_us=2481886, other="n3"),
            Fault("coordinator", "c2", for_us=3140594, after=("c2", "Fetched", 4)),
            Fault("wipe", "n6", at_us=232080, for_us=4478834),
            Fault("power", "n1", at_us=1299431, for_us=3737204),
            Fault("power", "n3", at_us=1838675, for_us=4421666),
        ),
        "The last read fetched a tombstone from owners that were about to remove it. Read repair "
        "then restored it at an owner that had already removed it, which briefly held the only "
        "copy.",
    ),
    Story(
        "offered to a node that has just started",
        911414,
        Plan(
            durability="written",
            nodes=4,
            zones=3,
            n=2,
            r=1,
            keys=2,
            styles=("set", "concurrent"),
            operations=20,
            think_us=150000,
            timeout_ms=1500,
            repeats=2,
            strict_share=0.0,
            odd_quorums=0.0,
            context_share=0.2,
            delete_share=0.0,
            many_share=0.2,
            ttl_share=0.2,
            link_quality=LinkQuality(tail_us=500, slow_share=0.05, slow_us=20000, kept_by_cut=0.0),
            skew_ms=3600000,
            append_us=20000,
            sync_us=60000,
            real_storage=True,
            native=True,
            hint_bytes=1048576,
            newcomers=2,
        ),
        (
            Fault("leave", "n2", at_us=2682305, for_us=675251),
            Fault("wipe", "n1", at_us=3708593, for_us=2672493),
            Fault("leave", "n4", at_us=1919509, for_us=2062736),
            Fault("join", "n1", at_us=3306015, for_us=1013850),
            Fault("unreadable", "n1", at_us=3416695, for_us=1957404),
            Fault("unreadable", "n1", at_us=1087795, for_us=1871204),
            Fault("reset", "n2", at_us=936550, for_us=2110559),
            Fault("leave", "n3", at_us=1026706, for_us=2455938),
            Fault("crowded", "n4", at_us=5674502, for_us=1128438, other="memory"),
        ),
        "A slot was offered before the target's first tick, so the offer was dated at time 0 "
        "and expired at once. The copies then arrived at a node that expected none.",
    ),
    Story(
        "a put by a slow clock",
        18,
        Plan(
            durability="written",
            nodes=4,
            coordinators=1,
            r=3,
            w=1,
            partitions=8,
            keys=2,
            clients=3,
            operations=13,
            think_us=150000,
            repeats=2,
            strict_share=1.0,
            odd_quorums=0.0,
            context_share=0.2,
            delete_share=0.0,
            many_share=0.2,
            ttl_share=0.2,
            link_quality=LinkQuality(tail_us=5000, slow_share=0.05, slow_us=20000, kept_by_cut=1.0),
            skew_ms=3600000,
            append_us=50,
            sync_us=500,
            native=True,
            hint_bytes=400,
            suspect_s=0.3,
            tick_s=0.2,
            sync_s=0.2,
            exact_clients=4,
            exact_keys=2,
            exact_ttl_share=0.3,
            prefix_clients=2,
        ),
        (
            Fault("crowded", "n1", at_us=2620826, for_us=71845, other="all disk"),
            Fault("crowded", "n2", at_us=248873, for_us=58974, other="disk for a moment"),
            Fault("crash", "n1", at_us=3443454, for_us=70184),
            Fault("crash", "n3", at_us=2985226, for_us=54227),
            Fault("coordinator", "c1", at_us=3219401, for_us=37598),
            Fault("crowded", "n2", at_us=960903, for_us=71077, other="all disk"),
            Fault("crowded", "n3", at_us=286320, for_us=65216, other="memory"),
            Fault("full", "n4", for_us=13303, after=("c1", "ClientExact", 4)),
            Fault("full", "n3", for_us=56349, after=("n3", "noted", 1)),
            Fault("full", "n4", for_us=21315, after=("c1", "ExactDone", 4)),
        ),
        "Other system clocks were an hour ahead, so an operation id was too old to be remembered. "
        "An owner that had accepted it had to retry, no longer knew it, and never answered the "
        "client.",
    ),
    Story(
        "what the only copy had replaced",
        6607,
        Plan(
            durability="written",
            nodes=1,
            n=1,
            r=1,
            w=1,
            keys=5,
            styles=("blind", "cart", "set", "blind", "mixed"),
            clients=4,
            operations=40,
            think_us=150000,
            timeout_ms=300,
            odd_quorums=0.0,
            context_share=0.9,
            delete_share=0.3,
            many_share=0.0,
            link_quality=LinkQuality(tail_us=500, slow_us=900000, kept_by_cut=1.0),
            skew_ms=3600000,
            append_us=20000,
            sync_us=5000,
            real_storage=True,
            native=True,
            hint_bytes=400,
            sibling_bytes=1200,
            suspect_s=0.3,
            sync_s=0.2,
            timeout_max_s=0.3,
            linger_s=0.1,
            purge_s=0.5,
            grace_s=0.5,
            prefix_clients=2,
            rolling_restart=True,
        ),
        (
            Fault("crash", "n1", at_us=10558483, for_us=78981),
            Fault("crash", "n1", at_us=10304497, for_us=13158),
            Fault("split", "n1", at_us=9738421, for_us=70935),
            Fault("wipe", "n1", at_us=1596950, for_us=85739),
            Fault("crash", "n1", at_us=706057, for_us=60572),
            Fault("split", "n1", at_us=2369368, for_us=39429),
            Fault("wipe", "n1", at_us=4014289, for_us=17182),
            Fault("wipe", "n1", at_us=9218748, for_us=59867),
            Fault("rolling restart", "", at_us=4608441),
        ),
        "An old writer had been pruned from a clock when the disk was wiped. The simulator "
        "reported that writer's versions as lost, although they had been replaced long before.",
    ),
    Story(
        "owner is replaced right after it acknowledged a hint",
        200173,
        Plan(
            durability="written",
            nodes=5,
            r=3,
            w=1,
            partitions=2,
            styles=("concurrent",),
            clients=3,
            operations=14,
            think_us=20000,
            timeout_ms=1500,
            repeats=2,
            strict_share=0.0,
            odd_quorums=0.3,
            context_share=0.2,
            delete_share=0.0,
            many_share=0.2,
            ttl_share=0.2,
            link_quality=LinkQuality(
                delay_us=3000,
                tail_us=5000,
                slow_share=0.2,
                slow_us=200000,
                loss=0.0,
                kept_by_cut=0.5,
                split_share=0.02,
            ),
            skew_ms=50,
            append_us=50,
            sync_us=5000,
            faults=frozenset(
                {
                    "oust",
                    "stop",
                    "split",
                    "unreadable",
                    "cut",
                    "coordinator",
                    "flip",
                    "replace",
                    "join",
                    "reset",
                    "crash",
                    "full",
                    "leave",
                    "wipe",
                }
            ),
            real_storage=True,
            embedded=1,
            hint_bytes=400,
            heartbeat_s=0.5,
            suspect_s=1.5,
            tick_s=0.2,
            newcomers=2,
        ),
        (
            Fault("cut", "n4", at_us=197188, for_us=4002491, other="n1"),
            Fault("reset", "n5", at_us=448106, for_us=4371073),
            Fault("oust", "n5", at_us=472968, for_us=6139324),
            Fault("cut", "c1", at_us=556994, for_us=1536073, other="n1"),
            Fault("flip", "n5", at_us=105790, for_us=2269035),
            Fault("coordinator", "c2", at_us=518213, for_us=1630823),
        ),
        "A stand-in delivered its hinted copy and deleted it. The owner was replaced before the "
        "deletion was logged, so the checker looked for the copy at the wrong node.",
    ),
    Story(
        "two mints of a put meet late",
        205081,
        Plan(
            coordinators=3,
            n=2,
            w=1,
            partitions=8,
            durability="memory",
            keys=9,
            styles=("blind",),
            operations=11,
            think_us=150000,
            timeout_ms=700,
            repeats=0,
            strict_share=0.0,
            odd_quorums=0.3,
            context_share=0.9,
            many_share=0.0,
            link_quality=LinkQuality(
                delay_us=3000,
                tail_us=50,
                slow_share=0.05,
                slow_us=900000,
                loss=0.15,
                kept_by_cut=1.0,
                split_share=0.02,
            ),
            skew_ms=5000,
            append_us=20000,
            sync_us=500,
            faults=frozenset({"coordinator", "pause", "reset", "point", "crowded"}),
            hint_bytes=1,
            sibling_bytes=400,
            heartbeat_s=0.09999999999999999,
            suspect_s=0.3,
            tick_s=0.2,
            sync_s=0.2,
            repair_s=0.2,
            prefix_clients=2,
        ),
        (
            Fault("reset", "n3", at_us=3051307, for_us=2232342),
            Fault("crash", "n3", for_us=2229742, after=("n3", "Merge", 6)),
            Fault("crowded", "n1", at_us=719023, for_us=2608141, other="all memory"),
            Fault("reset", "n1", at_us=875345, for_us=588102),
            Fault("crash", "n3", for_us=1524617, after=("n3", "incarnation", 2)),
            Fault("reset", "n1", at_us=1269598, for_us=817453),
        ),
        "An owner minted a put while it was suspected, and a stand-in minted it again for the "
        "other owner. The duplicate was visible beside a newer value until a read repaired the "
        "key, which the checker reported although no node could have known better.",
    ),
    Story(
        "final read races a pruning",
        210685,
        Plan(
            durability="written",
            nodes=5,
            zones=2,
            r=1,
            partitions=1,
            keys=2,
            styles=("cart", "blind"),
            clients=4,
            operations=28,
            think_us=60000,
            timeout_ms=300,
            odd_quorums=0.3,
            context_share=0.9,
            delete_share=0.7,
            many_share=0.2,
            ttl_share=0.5,
            link_quality=LinkQuality(delay_us=100, tail_us=500, slow_share=0.05, slow_us=20000),
            skew_ms=50,
            append_us=500,
            sync_us=500,
            hint_bytes=1,
            heartbeat_s=0.09999999999999999,
            suspect_s=0.3,
            timeout_max_s=0.3,
            linger_s=0.1,
            purge_s=0.05,
            grace_s=0.5,
        ),
        (
            Fault(kind="pause", host="n5", at_us=2471746, for_us=929031),
            Fault(kind="pause", host="n5", at_us=5430, for_us=6984266),
            Fault(kind="pause", host="n5", at_us=3240595, for_us=4538348),
            Fault(kind="coordinator", host="c1", for_us=1201787, after=("n1", "Merged", 3)),
            Fault(kind="cut", host="n5", at_us=378423, for_us=3740698, other="n1"),
            Fault(kind="cut", host="n1", at_us=1028868, for_us=936797, other="n5"),
            Fault(kind="pause", host="n2", at_us=1999174, for_us=2580103),
        ),
        "The last read of the run fetched a clock entry from one owner just before all owners "
        "pruned it. Read repair restored it at one of them, and the run ended unconverged.",
    ),
    Story(
        "sole owner drops its hints",
        211303,
        Plan(
            coordinators=1,
            n=1,
            r=1,
            w=1,
            partitions=1,
            durability="synced",
            keys=10,
            styles=("mixed", "blind"),
            clients=3,
            operations=18,
            think_us=20000,
            timeout_ms=1500,
            repeats=2,
            odd_quorums=0.3,
            context_share=0.9,
            delete_share=0.4,
            many_share=0.2,
            ttl_share=0.2,
            link_quality=LinkQuality(tail_us=500, slow_share=0.2, slow_us=20000, kept_by_cut=1.0),
            skew_ms=5000,
            append_us=500,
            sync_us=60000,
            real_storage=True,
            hint_bytes=1048576,
            heartbeat_s=0.5,
            suspect_s=1.5,
            sync_s=0.2,
            newcomers=2,
            exact_clients=4,
            prefix_clients=2,
            rolling_restart=True,
        ),
        (
            Fault(kind="leave", host="n1", at_us=72009, for_us=4900233),
            Fault(kind="oust", host="n3", at_us=258238, for_us=1904023),
            Fault(kind="crowded", host="n2", at_us=211261, for_us=1254904, other="all disk"),
            Fault(kind="leave", host="n2", at_us=158147, for_us=3935943),
            Fault(kind="oust", host="n3", at_us=504127, for_us=5340250),
            Fault(kind="leave", host="n2", at_us=219190, for_us=2998809),
            Fault(kind="rolling restart", host="", at_us=64532),
        ),
        "With N=1, a stand-in became the only owner and rightly dropped its hints. The checker "
        "expected to find them after a restart.",
    ),
    Story(
        "replaced while leaving",
        212160,
        Plan(
            durability="written",
            nodes=5,
            coordinators=3,
            w=3,
            keys=4,
            styles=("blind", "cart", "cart", "blind"),
            clients=3,
            operations=58,
            think_us=60000,
            repeats=2,
            strict_share=1.0,
            odd_quorums=0.0,
            delete_share=0.4,
            many_share=0.0,
            link_quality=LinkQuality(
                delay_us=3000, tail_us=5000, slow_share=0.2, slow_us=900000, loss=0.02
            ),
            append_us=500,
            sync_us=60000,
            embedded=3,
            hint_bytes=1,
            sibling_bytes=1200,
            heartbeat_s=0.19999999999999998,
            tick_s=0.2,
            sync_s=0.2,
            repair_s=4.0,
            newcomers=3,
            exact_clients=2,
            exact_keys=4,
        ),
        (
            Fault(kind="replace", host="n3", at_us=5265441, for_us=173271),
            Fault(kind="cut", host="n5", at_us=6559896, for_us=287736, other="n1"),
            Fault(kind="replace", host="n4", at_us=4971610, for_us=287650),
            Fault(kind="cut", host="n2", at_us=5452331, for_us=111572, other="n3"),
            Fault(kind="crowded", host="n2", at_us=3195046, for_us=202418, other="disk"),
            Fault(kind="leave", host="n2", at_us=581493, for_us=375853),
            Fault(kind="leave", host="n3", at_us=413786, for_us=111568),
            Fault(kind="crash", host="n2", at_us=3369448, for_us=127379),
            Fault(kind="crash", host="n2", for_us=332011, after=("n2", "Voted", 12)),
            Fault(kind="crash", host="n1", for_us=444228, after=("c2", "ClientExact", 2)),
            Fault(kind="crash", host="n2", for_us=638141, after=("n2", "voted", 12)),
        ),
        "A node was replaced before it had transferred its last slot. The checker did not count "
        "its votes as lost.",
    ),
)


@pytest.mark.parametrize("scenario", STORIES, ids=lambda scenario: scenario.name)
def test_simulations_that_once_found_bugs_now_pass(scenario: Story) -> None:
    result = run_seed(scenario.seed, scenario.plan, scenario.schedule)
    assert result.ok, f"{scenario.scenario}\n{result.report()}"


def test_retried_put_is_not_acknowledged_by_a_node_that_no_longer_holds_its_version() -> None:
    """A retried put ends as unknown if the stand-in's state no longer contains that put.

    The stand-in mints, hands off and deletes the key, and then receives a concurrent version. It
    still remembers the put id. If it acknowledged the retry with its present state, the coordinator
    would count copies that do not contain the put.
    """
    settings = Settings(partitions=1)
    stand_in, other = (_replica(name, settings) for name in (b"stand-in", b"other..."))
    put = Mint([b"k"], [0], [b"v1"], [CONCURRENT], [b"put id of 16 byt"], [0], b"an owner")
    stand_in.on_mint("c1", put, 1000)
    stand_in.on_persisted(1)
    stand_in.on_tick(2000, frozenset())
    stand_in.on_delivered(b"an owner", stand_in.owned.__contains__)
    stand_in.on_persisted(2)
    assert stand_in.maps == [{}]

    mint = Mint([b"k"], [0], [b"v2"], [CONCURRENT], [b"another of 16 by"], [0])
    branch = other.on_mint("c1", mint, 1000)[-1].message.states[0]
    stand_in.on_merge("c1", Merge([b"k"], [0], [branch], b"an owner"))
    reply = stand_in.on_mint("c2", put, 3000)[-1]
    assert list(reply.message.codes) == [Code.UNKNOWN]


def test_node_that_joins_during_a_rolling_restart_does_not_block_it() -> None:
    plan = Plan(
        durability="written", operations=30, exact_clients=2, newcomers=1, rolling_restart=True
    )
    schedule = Fault("rolling restart", "", at_us=50 * MS), Fault("join", "n1", at_us=400 * MS)
    assert run_seed(0, plan, schedule, ladder=False).ok


def _replica(name: bytes, settings: Settings) -> Replica:
    replica = Replica(name, settings, [{}], frozenset())
    replica.on_incarnation(b"an incarnation")
    return replica


def test_failed_fsync_during_recovery_violates_no_invariant() -> None:
    """The disk fails at various moments of the node's recovery, and the next fsync reports it."""
    plan, crash = replace(DISKS, sync_us=5 * MS), Fault("crash", "n1", 300 * MS, 100 * MS)
    for at_ms in range(400, 440, 4):
        result = run_seed(1, plan, (crash, Fault("fsync", "n1", at_ms * MS)), ladder=False)
        assert result.ok, result.report()


def test_graceful_stop_that_cannot_flush_the_log_to_a_full_disk_violates_no_invariant() -> None:
    """A node that cannot log at its stop doubts its data after the restart, which is no error."""
    plan = replace(DISKS, durability="memory", operations=20)
    for seed in range(4):
        schedule = Fault("full", "n1", 200 * MS, 1500 * MS), Fault("stop", "n1", 400 * MS, 400 * MS)
        result = run_seed(seed, plan, schedule, ladder=False)
        assert result.ok, result.report()


def test_async_logging_violates_no_invariant_after_a_failed_append_a_snapshot_and_a_crash() -> None:
    """The append fails on a full disk, a snapshot is taken, and the node crashes before a retry."""
    plan = replace(DISKS, durability="memory", operations=20, keys=8)
    for seed in (1, 4):
        schedule = (
            Fault("full", "n1", 200 * MS, 450 * MS),
            Fault("crash", "n1", 1050 * MS, 200 * MS),
        )
        result = run_seed(seed, plan, schedule, ladder=False)
        assert result.ok, result.report()


@pytest.mark.parametrize("seed", range(8))  # a lost page is evicted in half of the runs
def test_write_that_was_recovered_but_never_synced_may_be_lost_at_the_startups_fsync(
    seed, monkeypatch
):
    original = NodeStorage.new_incarnation

    def fail_once(storage, now_ms):
        if (host := run.cluster.node("n1")).runs == 2 and host.last.storage is storage:
            host.damage("fsync", "")
        return original(storage, now_ms)

    monkeypatch.setattr(NodeStorage, "new_incarnation", fail_once)
    crash = Fault("crash", "n1", for_us=100 * MS, after=("n1", "appended", 2))
    with Run(seed, replace(DISKS, durability="synced", sync_us=20 * MS), (crash,)) as run:
        run.begin()
        run.work()
        run.heal()
        assert run.cluster.node("n1").runs > 2 and run.result().wrong == []


@pytest.mark.extended
def test_call_that_loses_the_last_connection_does_not_wait_for_a_long_backoff():
    with Run(1, Plan(durability="written", coordinators=1, clients=0, timeout_ms=2000), ()) as run:
        run.begin()
        world, network, app = run.world, run.cluster.network, Worker(run.cluster, "app")
        world.call(app.process, app.connect())
        for _ in range(6):  # short connections let the backoff grow
            network.reset("app")
            world.run(0.01)
            assert run.cluster.run(5, lambda: app.client.session.is_connected)
        put = world.start(app.process, app.client.put(b"user:k", b"v"))
        world.run(0.0001)
        network.reset("app")
        assert world.run(5, put.done) and not put.result().degraded
