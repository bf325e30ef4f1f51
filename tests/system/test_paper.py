"""Checks the claims of the Dynamo paper (SOSP 2007), section by section.

Each test covers one sentence of the paper, or our choice where the paper leaves a question open.
"""

from collections import Counter
from hashlib import md5

from dynamo_ray.core.membership.ring import Member, claim, partition_of
from dynamo_ray.core.versions.context import ContextKeys
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.mint import CONCURRENT, mint
from dynamo_ray.core.versions.version import clock_of, decode, values
from tests.core.histories import body, dot, node_id, shown
from tests.scenarios.stage import Stage

MEMBERS = [Member(node_id(letter), letter, zone=f"z{i % 3}") for i, letter in enumerate("abcdef")]


def stage(*commands: str) -> Stage:
    result = Stage()
    for command in commands:
        result.run(command)
    return result


def reply_to(at: Stage, command: str) -> str:
    """Run a scenario command and return the last reply that the client received."""
    *_, line = [line for line in at.run(command) if line.startswith("client <- ")]
    return line.removeprefix("client <- ")


# 4.1 System interface


def test_paper_section_4_1_get_returns_conflicting_values_with_context() -> None:
    at = stage("cluster nodes=3", "put cart milk", "put cart eggs context=concurrent")
    assert reply_to(at, "get cart") == "milk and eggs"
    assert at.contexts["cart"]


def test_paper_section_4_1_context_is_valid_only_for_its_key() -> None:
    keys = ContextKeys(b"cluster", [b"secret"])
    token = keys.token(b"cart", CONCURRENT)
    assert keys.open(b"cart", token) == CONCURRENT
    assert keys.open(b"another", token) is None


def test_paper_section_4_1_md5_on_the_key_gives_a_128_bit_identifier() -> None:
    identifier = int.from_bytes(md5(b"cart", usedforsecurity=False).digest(), "big")
    for partitions in (1, 7, 256, 1000):
        assert partition_of(b"cart", partitions) == identifier * partitions >> 128


# 4.2 and 4.3 Partitioning and replication


def test_paper_section_4_3_each_data_item_is_replicated_at_n_distinct_hosts() -> None:
    ring = claim(MEMBERS, 64)
    assert all(len(set(ring.owners(partition))) == 3 for partition in range(64))


def test_paper_section_4_3_preference_list_has_owners_first_and_then_all_nodes() -> None:
    ring = claim(MEMBERS, 64)
    for partition in range(64):
        assert ring.preference(partition)[:3] == ring.owners(partition)
        assert sorted(ring.preference(partition)) == sorted(m.node for m in MEMBERS)


def test_paper_section_4_6_replicas_are_spread_over_zones() -> None:
    ring = claim(MEMBERS, 64)
    zone = {member.node: member.zone for member in MEMBERS}
    for partition in range(64):
        assert len({zone[node] for node in ring.owners(partition)}) == 3


def test_paper_section_6_2_partitions_are_distributed_evenly() -> None:
    ring = claim(MEMBERS, 256)
    slots = Counter(node for partition in range(256) for node in ring.owners(partition))
    assert set(slots.values()) == {256 * 3 // 6}


# 4.4 Data versioning


def test_paper_section_4_4_put_with_context_replaces_previous_version() -> None:
    at = stage("cluster nodes=3", "put cart milk", "get cart", "put cart eggs context=cart")
    assert reply_to(at, "get cart") == "eggs"


def test_paper_section_4_4_put_with_merged_context_reconciles_branches() -> None:
    d2 = mint(None, dot("x", 1), CONCURRENT, body(b"D2")).state
    d3 = mint(d2, dot("y", 1), clock_of(d2), body(b"D3")).state
    d4 = mint(d2, dot("z", 1), clock_of(d2), body(b"D4")).state
    both = merge(d3, d4)
    assert values(decode(both)) == (b"D3", b"D4")
    d5 = mint(both, dot("x", 2), clock_of(both), body(b"D5")).state
    assert shown(merge(d5, both)) == {dot("x", 2): b"D5"}


def test_paper_section_4_4_put_is_accepted_while_all_owners_are_down() -> None:
    """A put succeeds as long as W nodes are reachable, even if none of them is an owner."""
    at = stage("cluster nodes=6", "crash n0", "crash n1", "crash n2", "suspect n0 n1 n2")
    assert reply_to(at, "put cart milk") == "ok"


def test_paper_section_4_4_clock_does_not_grow_with_number_of_puts() -> None:
    at = stage("cluster nodes=3", *["get cart", "put cart x context=cart"] * 100)
    held, _ = at.actors["n0"].disk[b"cart"]
    assert len(decode(held).clock.vector) == 1


# 4.5 Execution of get and put


def test_paper_section_4_5_r_and_w_set_how_many_nodes_must_take_part() -> None:
    at = stage("cluster nodes=3 r=1 w=3", "put cart milk", "crash n0", "crash n1")
    assert reply_to(at, "get cart") == "milk"
    assert reply_to(at, "put cart eggs w=1") == "ok"
    assert reply_to(at, "put cart eggs strict") != "ok"


def test_paper_section_4_5_strict_read_sees_strict_write_with_one_owner_down() -> None:
    """Strict quorums of two out of three owners always overlap, unlike sloppy ones."""
    for down in ("n0", "n1", "n2"):
        at = stage("cluster nodes=3", "put cart milk strict", f"crash {down}")
        assert reply_to(at, "get cart strict") == "milk"


# 4.6 Hinted handoff


def test_paper_section_4_6_hint_is_delivered_when_owner_recovers() -> None:
    at = stage("cluster nodes=4", "crash n0", "put cart milk")
    assert at.run("hints") == ["n3 keeps cart for n0"]
    at.run("restart n0")
    at.run("tick")
    assert b"cart" in at.actors["n0"].disk and b"cart" not in at.actors["n3"].disk


def test_paper_section_4_6_write_with_w_1_is_refused_only_if_all_nodes_are_down() -> None:
    at = stage("cluster nodes=4 w=1", *[f"crash n{i}" for i in range(3)], "suspect n0 n1 n2")
    assert reply_to(at, "put cart milk") == "ok"
    at.run("crash n3")
    assert reply_to(at, "put cart milk") == "unavailable, 0 of 1"


# 4.8.3 Failure detection


def test_paper_section_4_8_3_suspected_node_is_skipped_but_stays_owner() -> None:
    """Requests bypass a suspected node, and return to it when the suspicion ends."""
    at = stage("cluster nodes=4", "suspect n0")
    lines = at.run("put cart milk")
    assert not any(line.startswith("co -> n0") for line in lines)
    assert "co -> n1  Mint cart=milk" in lines
    at.run("suspect")
    assert "co -> n0  Mint cart=milk" in at.run("put cart milk")


# 5 Implementation


def test_paper_section_5_read_repair_updates_stale_replica() -> None:
    at = stage("cluster nodes=3", "crash n2", "put cart milk", "restart n2")
    assert b"cart" not in at.actors["n2"].disk
    assert reply_to(at, "get cart") == "milk"
    assert b"cart" in at.actors["n2"].disk


def test_paper_section_5_repeated_put_with_same_id_is_applied_once() -> None:
    """The put id makes a retry idempotent. The paper does not cover retries."""
    at = stage("cluster nodes=3", "put cart milk id=1", "put cart milk id=1")
    held, _ = at.actors["n0"].disk[b"cart"]
    assert [version.dot.counter for version in decode(held).versions] == [1]
