"""Simulations in which nodes join and leave as Ray machines are added, drained, lost or cut off.

Besides the usual checks, a run checks that no write stored on W nodes is lost, no linearizable key
stays unavailable, and each machine up to the limit ends up with one node that has its share.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial

from dynamo_ray.core.membership.plan import rebalance_moves
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.sim.checkers.history import OK
from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.plan import FAULTS, LOGGED, Plan, draw_plan
from dynamo_ray.sim.ray import GIVE_UP_S, REPLACE_AFTER_S, SimRay
from dynamo_ray.sim.run import Result, Run
from dynamo_ray.sim.virtual.times import MILLISECOND, SECOND
from dynamo_ray.sim.virtual.world import World

SPAN_S = 5.0  # machines change during this time
SETTLE_S = 90.0
EVENTS: tuple[str, ...] = (
    "add",
    *("lose", "isolate") * 3,
    "drain",
    "drain",
    "hide",
    "zone",
    "head",
)
EVENTS += ("shut", "shut", "shut", "mistake")
KILLS = ("", "kill", "kill all", "restart Ray", "restart Ray unnoticed", "restart all of Ray")


class AutoscalingRun(Run):
    def __init__(self, seed: int, plan: Plan, schedule: Sequence[Fault] | None = None) -> None:
        super().__init__(seed, plan, schedule)
        self.ray = SimRay(self.cluster)
        self._rng = self.world.stream("machines")
        self._is_healed = False

    def begin(self) -> None:
        super().begin()
        self.ray.follow()

    def draw_events(self) -> None:
        rng = self._rng
        self.ray.stall_share = rng.choice((0.0, 0.1, 0.3))
        self.ray.limit = rng.choice((0, self.plan.nodes, self.plan.nodes, self.plan.nodes + 1))
        for _ in range(rng.randint(1, 3)):
            self.after(rng.random() * SPAN_S, partial(self._inject, rng.choice(EVENTS)))
        if kind := rng.choice(KILLS):
            self.after(rng.random() * SPAN_S, partial(self._kill, kind))

    def _kill(self, kind: str) -> None:
        ray, rng = self.ray, self._rng
        machine, member = rng.choice([*ray.machines]), rng.choice([*ray.table.roster])
        names = [*ray.machines] if "all" in kind else [ray.table.machine_of(member) or machine]
        for name in names:
            self.nemesis.injected.append((self.cluster.now_us, Fault(kind, name)))
        if kind.startswith("kill"):
            ray.kill(*(ray.table.actors if "all" in kind else [member]))
        else:
            ray.restart_ray(*names, is_noticed="unnoticed" not in kind)

    def after(self, delay_s: float, action: Callable[[], object]) -> None:
        """Call `action` after a delay, unless the recovery phase has begun by then."""
        self.world.after(delay_s, None, lambda: self._is_healed or action())

    def _inject(self, kind: str) -> None:
        ray, rng = self.ray, self._rng
        machine = rng.choice(list(ray.machines.values()))
        name, for_s = machine.name, REPLACE_AFTER_S * rng.choice((0.5, 1.2, 2, 4, 10, 10))
        self.nemesis.injected.append(
            (self.cluster.now_us, Fault(kind, name, 0, int(for_s * SECOND)))
        )
        if kind == "add" or (kind not in ("hide", "zone", "head") and rng.random() < 0.5):
            ray.add(machine.zone)
        if kind in ("lose", "shut"):
            (ray.power_off if kind == "lose" else ray.shut_down)(name)
            self.after(for_s, partial(ray.power_on, name))
        elif kind == "drain":
            ray.draining.add(name)
            self.after(for_s / 2, partial(ray.shut_down, name))
        elif kind == "mistake":  # as when a machine is cut off past the deadline of its drain
            self.after(GIVE_UP_S + for_s, ray.split([name]))
            self.after(GIVE_UP_S, partial(ray.record_shutdown, name))
        elif kind in ("isolate", "hide"):  # Ray still reaches a hidden machine
            self.after(for_s, ray.split([name], from_head=kind == "isolate"))
        elif kind == "zone":
            zone = [one.name for one in ray.machines.values() if one.zone == machine.zone]
            self.after(for_s, ray.split(zone))
        elif kind == "head":
            ray.has_head = False
            self.after(for_s / 2, partial(setattr, ray, "has_head", True))

    def heal(self) -> None:
        """Restore all machines, wait until each runs a node, and check that no data was lost."""
        self._is_healed = True
        lost_before = self.lost_writes()  # some may still be in flight from a replaced node
        self.ray.heal()
        self.ray.draining.clear()
        for machine in sorted(self.ray.off):
            self.ray.power_on(machine)
        self.nemesis.end()
        self.cluster.run(SETTLE_S, self.has_followed)
        for problem in self._unfinished():
            self._violation("following", problem)
        if lost := sorted(self.cluster.lost_votes()):
            self._violation("following", f"exact keys are blocked in partitions {lost}")
        super().heal()
        if writes := sorted(lost_before | self.lost_writes()):
            self._violation("following", f"the acknowledged writes {writes} were lost")

    def lost_writes(self) -> set[int]:
        safe = (one for one in self.history.writes if one.outcome == OK and one.w >= self.plan.w)
        return {one.number for one in safe} & self.history.lost

    def has_followed(self) -> bool:
        return not any(self._unfinished())

    def _unfinished(self) -> Iterator[str]:
        ray = self.ray
        if ray.journal.has_work or ray.is_acting:
            yield f"changes are unfinished: {ray.journal}"
        if misplaced := ray.misplaced():
            yield f"{misplaced} do not serve on their machines"
        placement = placed(self.cluster.config, self.cluster.view())
        used = sorted(one.machine for one in placement.ring.members)
        wanted = sorted(one for one in ray.machines if ray.reaches(one) and one not in ray.draining)
        count = min(len(wanted), ray.limit or len(wanted))
        if not len(used) == len({*used} & {*wanted}) == count:
            yield f"the nodes are on {used}, but {count} of {wanted} should have one"
        if not all(one.weight for one in placement.ring.members):
            yield "a node was left with weight 0"
        if placement.under_way or rebalance_moves(placement):
            yield "not every node has its share"


def autoscaling_plan(seed: int) -> Plan:
    """Return random parameters for a run on several machines, without faults that lose data."""
    world = World(seed)
    plan, rng = draw_plan(world), world.stream("following")
    n = rng.choice((2, 3, 3, 3))
    n = plan.n if plan.is_shipped else n
    return replace(
        plan,
        follows=True,
        nodes=rng.randint(n + 1, 6),
        coordinators=n,
        n=n,
        r=2,
        w=2,
        partitions=rng.choice((4, 8)),
        durability=rng.choice(LOGGED),
        faults=plan.faults.intersection(FAULTS),
        fault_count=rng.randint(0, 3),
        newcomers=0,
        episodes=(),
        batch_keys=0,
        old_disks=0,
        wrong_clocks=0,
        slow_return=False,
        cut_off_oust=False,
        real_storage=False,
        rolling_restart=False,
        clients=2,
        exact_clients=2,
        redis_clients=0,
        prefix_clients=0,
        operations=30,
        think_us=400 * MILLISECOND,
    )


def run_autoscaling(seed: int) -> Result:
    with AutoscalingRun(seed, autoscaling_plan(seed)) as run:
        run.begin()
        run.draw_events()
        run.work()
        run.heal()
        return run.result()
