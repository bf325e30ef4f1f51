"""The coordinator pool: its size, how coordinators leave it, and which one a client tries first.

In a multi-machine cluster, the default is one coordinator per node. A pool of fixed size k uses the
names c1 to ck. A coordinator leaves by publishing a membership record with an empty host, so that
clients stop using it. A later coordinator with the same name publishes a newer record.
"""

# A command may also publish such a record for an unresponsive coordinator, which stops serving when
# it sees the record.

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from dynamo_ray.core.membership.membership import MemberRecord, View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.values import value

CONNECTIONS = 4  # that a client keeps to coordinators on several machines
MIN_POOL = 2
MAX_POOL = 10_000  # only catches typing errors, each of which would start that many processes
AUTO = "auto"
NO_HOST = ""
LEAVING = "leaving"
TIME_BYTES, RANDOM_BYTES = 6, 8


class PoolError(ValueError):
    """Raised for an invalid number of coordinators."""


@value
class Scaling:
    wanted: tuple[str, ...]
    starts: tuple[str, ...]
    ends: tuple[str, ...]


def pool_names(count: int) -> tuple[str, ...]:
    """Return the coordinator names c1 to c<count>. Raises PoolError for an invalid `count`."""
    # The command line and clients outside Ray always need at least one coordinator.
    if type(count) is not int or not 1 <= count <= MAX_POOL:
        raise PoolError(
            f"a cluster must have 1 to {MAX_POOL} coordinators, not {count!r}; choose an integer in"
            " that range"
        )
    return tuple(f"c{i + 1}" for i in range(count))


def pool_size(nodes: int) -> int:
    """Return the number of coordinators for `nodes` nodes on one machine: about half as many."""
    # An operation costs a coordinator 50 to 100 % of the CPU time that it costs all storage nodes
    # together (the benchmark cpu_by_cluster_size).
    return max(MIN_POOL, nodes // 2)


def default_pool(nodes: Collection[Member], nodes_per_machine: str = "") -> dict[str, str]:
    """Return the default coordinators for these storage nodes, as {name: machine}.

    A multi-machine cluster gets one coordinator per node, on that node's machine.
    A single-machine cluster gets two, with the machine "" (any). If the user has scaled it up by
    setting `nodes_per_machine` (a number or "cores"), it gets one per two nodes, and at least two.
    """
    if len({node.machine for node in nodes}) < 2:
        count = pool_size(len(nodes)) if nodes_per_machine else MIN_POOL
        return dict.fromkeys(pool_names(count), "")
    homes = {coordinator_of(node.name): node.machine for node in nodes}
    return {name: homes[name] for name in sorted(homes, key=_by_number)}


def coordinator_of(node: str) -> str:
    """Return the name of the coordinator paired with `node`: c7 for n7, or c-foo for foo."""
    is_numbered = node[:1] == "n" and node[1:].isdecimal() and node != "n0"  # upgrades use c0
    return f"c{node[1:]}" if is_numbered else f"c-{node}"


def scaling_to(wanted: tuple[str, ...], present: Mapping[str, str]) -> Scaling:
    """Return which coordinators to start and to stop so that the pool consists of `wanted`.

    `present` maps the name of each existing coordinator to its status, such as "up" or "leaving".
    """
    # A coordinator that an interrupted command left "leaving" is stopped, and started anew if it
    # is still needed.
    staying = {name for name, state in present.items() if name in wanted and state != LEAVING}
    starts = tuple(name for name in wanted if name not in staying)
    return Scaling(wanted, starts, tuple(sorted(present.keys() - staying, key=_by_number)))


def _by_number(name: str) -> tuple[int, str]:
    return len(name), name


def leave_record(record: MemberRecord, wall_ms: int) -> MemberRecord:
    """Return an update of `record` which announces that its coordinator has left the cluster."""
    incarnation = _next_incarnation(record.incarnation, wall_ms, bytes(RANDOM_BYTES))
    return replace(record, incarnation=incarnation, host=NO_HOST)


def find_leave_record(name: str, view: View) -> MemberRecord | None:
    return next((one for one in view.coordinators() if one.name == name and _has_left(one)), None)


def refutation(
    record: MemberRecord, claim: MemberRecord, wall_ms: int, random_bytes: bytes
) -> MemberRecord:
    """Return a newer copy of a member's `record`, which overrides the outdated record `claim`."""
    # The record with the greater incarnation wins when views are merged.
    return replace(record, incarnation=_next_incarnation(claim.incarnation, wall_ms, random_bytes))


def with_leave_records(view: View, staying: Collection[str], wall_ms: int) -> View:
    going = (record for record in serving(view) if record.name not in staying)
    return view.with_records([leave_record(record, wall_ms) for record in going])


def serving(view: View) -> list[MemberRecord]:
    return [record for record in view.coordinators() if not _has_left(record)]


def try_order(outstanding: Sequence[int], turn: int) -> list[int]:
    """Return the indexes of the coordinators in the order in which a client should try them.

    `outstanding` is the client's pending work at each coordinator. `turn` counts its requests.
    """
    count = len(outstanding)
    if count < 2:
        return list(range(count))
    # "Power of two choices": the less loaded of two candidates goes first. As `turn` grows, the
    # candidates cycle through all pairs.
    one = turn % count
    other = (one + 1 + turn // count % (count - 1)) % count
    if outstanding[other] < outstanding[one]:
        one, other = other, one
    if count == 2:
        return [one, other]
    turned = (i % count for i in range(turn, turn + count))
    return [one, other, *(i for i in turned if i not in (one, other))]


def _has_left(record: MemberRecord) -> bool:
    return record.host == NO_HOST


def _next_incarnation(incarnation: bytes, wall_ms: int, chance: bytes) -> bytes:
    # The result sorts after `incarnation` even if the system clock has gone backwards.
    known_ms = int.from_bytes(incarnation[:TIME_BYTES], "big")
    fresh = wall_ms.to_bytes(TIME_BYTES, "big") + chance
    return fresh if fresh > incarnation else (known_ms + 1).to_bytes(TIME_BYTES, "big") + chance


def addresses_in(view: View) -> list[str]:
    """Return the "host:port" of every member, the coordinators first."""
    return [f"{one.host}:{one.port}" for one in (*serving(view), *view.nodes().values())]
