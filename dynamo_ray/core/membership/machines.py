"""Discovery of storage machines from Ray node labels, and placement of storage nodes on them.

    dynamo-ray/machine=m1        the machine's name, which stays with the disk that has the data
    dynamo-ray/zone=a            its failure zone (default: the label ray.io/availability-zone)
    dynamo-ray/address=10.1.2.3  the address that members listen on (default: that of the Ray node)

Only named machines hold data. The name normally comes from the label. A cluster created with the
`--spread` option names its machines automatically instead, and saves each name on the data disk.

Each storage node is tied to a machine name permanently, because Ray node ids change on every
restart and addresses may change too.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from dynamo_ray.core.settings import SettingsError

# The prefix is `dynamo-ray` because Kubernetes does not allow `_` in a label prefix.
MACHINE, ZONE, ADDRESS = "dynamo-ray/machine", "dynamo-ray/zone", "dynamo-ray/address"
RAY_ZONE = "ray.io/availability-zone"
RAY_MARKET, RAY_GROUP = "ray.io/market-type", "ray.io/node-group"
CORES = "cores"
PARTITIONS_PER_NODE = 8  # with three copies, each node then owns 24 slots, give or take one
# The number of partitions is fixed, so a cluster on several machines starts with enough to grow.
ROOM_TO_GROW = 1024
MAX_FAST_PARTITIONS = 16_384  # above this, the log is encoded in Python (native/log/records.c)


@dataclass(frozen=True, slots=True, order=True)
class Machine:
    name: str
    zone: str
    address: str
    cores: int = field(default=1, compare=False)
    ray_nodes: tuple[str, ...] = field(default=(), compare=False)  # the ids of those that answer
    is_new: bool = field(default=False, compare=False)  # its name is not on its disk yet
    is_spot: bool = field(default=False, compare=False)
    group: str = field(default="", compare=False)  # the autoscaler's worker group or node type


@dataclass(frozen=True, slots=True)
class Disk:
    """The result of inspecting the data directory on one Ray node.

    `name` is an id saved in the directory, by which the cluster finds the data after Ray restarts.
    `problem` says why the directory is unusable, if it is.
    """

    name: str = ""
    identity: str = ""  # equal for Ray nodes that see the same directory on the same host
    cores: int = 1
    problem: str = ""


@dataclass(frozen=True, slots=True)
class RayNode:
    id: str
    labels: Mapping[str, str]
    address: str
    is_head: bool
    disk: Disk


def zone_from(name: str) -> str:
    """Return a zone name without surrounding whitespace. Raises ValueError if unprintable."""
    zone = name.strip()
    if not zone.isprintable():
        raise ValueError(f"{name!r} cannot be a zone's name; use only printable characters")
    return zone


def machines_from(ray_nodes: Iterable[tuple[Mapping[str, str], str]]) -> list[Machine]:
    """Return the storage machines among `ray_nodes`, ordered so that zones alternate.

    Each Ray node is given as (labels, address). Raises SettingsError if two different Ray nodes
    have the same machine name.
    """
    found: dict[str, Machine] = {}
    for labels, ray_address in ray_nodes:
        if name := labels.get(MACHINE, ""):
            machine = machine_from(name, labels, ray_address)
            known = found.setdefault(name, machine)
            if known != machine:
                raise SettingsError(
                    f"the Ray nodes at {known.address} (zone {known.zone!r}) and {machine.address}"
                    f" (zone {machine.zone!r}) both have the label {MACHINE}={name}; give each"
                    " machine a name of its own"
                )
    return interleave_zones(found.values())


def machine_from(name: str, labels: Mapping[str, str], ray_address: str) -> Machine:
    zone = labels.get(ZONE) or labels.get(RAY_ZONE, "")
    address, group = labels.get(ADDRESS) or ray_address, labels.get(RAY_GROUP, "")
    return Machine(name, zone, address, is_spot=is_spot(labels), group=group)


def is_spot(labels: Mapping[str, str]) -> bool:
    """Return whether a Ray node's labels say that its cloud may take it back at any time."""
    return labels.get(RAY_MARKET, "").lower() in ("spot", "preemptible")


def disks_to_name(ray_nodes: Sequence[RayNode], copies: int) -> list[RayNode]:
    """Return the Ray nodes that should store data, but whose disks have not been named yet.

    A disk's name is a generated id, by which its data can be found after Ray node ids change.

    Ray's head node is avoided, because no storage node or coordinator can be restarted while it is
    down. It is included only if there are fewer than `copies` other usable machines.
    """
    usable = [one for one in ray_nodes if not one.disk.problem]
    workers = [one for one in usable if not one.is_head]
    are_enough = len({one.disk.identity for one in workers}) >= copies
    return [one for one in (workers if are_enough else usable) if not one.disk.name]


def machines_on_disks(ray_nodes: Sequence[RayNode]) -> tuple[list[Machine], list[str]]:
    """Return the storage machines among `ray_nodes`, and a list of warnings.

    Each machine keeps its name in a file on its data disk. Ray nodes that share a data directory on
    one host are one machine. A machine is skipped with a warning if its disk is unusable, or if
    another machine claims the same name.
    """
    named: dict[str, list[RayNode]] = {}
    found, problems = [], []
    for one in sorted(ray_nodes, key=lambda one: (one.is_head, one.address, one.id)):
        if one.disk.problem:
            problems.append(f"the machine at {one.address} is not used: {one.disk.problem}")
        elif one.disk.name:
            named.setdefault(one.disk.name, []).append(one)
    for name, group in named.items():
        if len({one.disk.identity for one in group}) > 1:
            problems.append(
                f"the machines at {', '.join(one.address for one in group)} are not used, because"
                f" each has the disk name {name!r}; put the data directory on a local disk if it"
                " is shared, or delete it from a cloned disk"
            )
            continue
        first, ids = group[0], tuple(one.id for one in group)
        machine = machine_from(name, first.labels, first.address)
        found.append(replace(machine, cores=first.disk.cores, ray_nodes=ids))
    return interleave_zones(found), problems


def one_machine_notice(copies: int, machines: Iterable[str]) -> str:
    """Return a warning if a replicated cluster has all its nodes on one machine, or else ""."""
    if copies < 2 or len({*machines}) > 1:
        return ""
    return f"all {copies} copies share one machine; for several, use `start --spread`"


def interleave_zones(machines: Iterable[Machine]) -> list[Machine]:
    """Sort machines round-robin by zone: one machine from each zone, then a second, and so on."""
    met: dict[str, int] = {}
    ranked = []
    for machine in sorted(machines):
        met[machine.zone] = met.get(machine.zone, 0) + 1
        ranked.append((met[machine.zone], machine.zone, machine))
    return [machine for *_, machine in sorted(ranked)]


def assign_machines(
    machines: Sequence[Machine], nodes: int | None, copies: int, each: int | str = 1
) -> list[Machine]:
    """Assign storage nodes to machines round-robin, and return the machine of each node.

    `nodes` is the total number of nodes. If it is None, every machine gets `each` nodes, or one per
    core if `each` is "cores". Raises SettingsError if fewer than `copies` machines would be used.
    """
    if nodes is None:
        wanted = [machine.cores if each == CORES else int(each) for machine in machines]
        turns = range(max(wanted, default=0))
        on = [m for turn in turns for m, most in zip(machines, wanted, strict=True) if turn < most]
    else:
        on = [machines[i % len(machines)] for i in range(nodes)]
    used = min(len(on), len(machines))
    if used < copies:
        more = (
            "nodes" if len(machines) >= copies else f"machines (ray start --labels={MACHINE}=NAME)"
        )
        raise SettingsError(
            f"each key needs n={copies} copies on separate machines, but only"
            f" {_counted(used, nodes)}; add {more} or lower n"
        )
    return on


def local_node_count(cores: int, copies: int, requested: int | str) -> int:
    """Return how many storage nodes to start for a cluster that runs on a single machine.

    `requested` is a number, or "cores" for one node per CPU core but at least `copies` nodes.
    """
    return max(cores, copies) if requested == CORES else int(requested)


def partitions_for(nodes: int, minimum: int, machines: int = 1) -> int:
    """Return the number of partitions for a new cluster of `nodes` nodes, at least `minimum`.

    Aim for 8 per node, rounded up to a power of two. Multi-machine clusters get at least 1,024.
    """
    wanted = min(1 << (nodes * PARTITIONS_PER_NODE - 1).bit_length(), MAX_FAST_PARTITIONS)
    return max(minimum, wanted, ROOM_TO_GROW if machines > 1 else 0)


def least_loaded(
    machines: Sequence[Machine], used: Iterable[str], by_cores: bool = False
) -> Machine:
    """Return the machine with the fewest nodes, or with the fewest per core if `by_cores`.

    `used` has the machine name of each existing node.
    """
    counts = Counter(used)
    return min(machines, key=lambda one: counts[one.name] / (one.cores if by_cores else 1))


def _counted(used: int, nodes: int | None) -> str:
    if nodes is not None and used == nodes:
        return f"{nodes} {'node was' if nodes == 1 else 'nodes were'} requested"
    is_one = used == 1
    return (
        f"{used} {'machine' if is_one else 'machines'} of the Ray cluster"
        f" {'has' if is_one else 'have'} the label {MACHINE}"
    )
