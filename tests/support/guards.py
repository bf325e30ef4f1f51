"""Mutation tests in the simulator: remove a safeguard, and expect a checker to notice.

A `Guard` patches one safeguard out of the production code, and names a scenario that then fails.
To add one, append it to `GUARDS` in the test file of its subject, and run that test with
`--rewrite`, which records a failing seed in failing_seeds.json.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace

import pytest

from dynamo_ray.core.anti_entropy.schedule import RepairSchedule
from dynamo_ray.core.coordination.hedging import Hedging
from dynamo_ray.core.versions.version import MalformedStateError
from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.run import Result, Run
from tests.support.assertions import disable_core_assertions

MS = 1000
Roles = tuple[str, ...]  # node names: the first key's owners, then its stand-ins
Patch = pytest.MonkeyPatch


@dataclass(frozen=True)
class Guard:
    """A safeguard, the patch that removes it, and the scenario that then fails."""

    rule: str
    """The name of the rule in docs/internals/invariants.md, or "" if it has none."""
    name: str
    remove: Callable[[Patch], None]
    plan: Plan
    schedule: Callable[[Roles], Sequence[Fault]] | Sequence[Fault] | None = ()
    """The faults, or a function that returns them, or None to draw them from the seed."""
    caught_by: tuple[str, ...] = ()
    """The checkers, of which one must fail."""
    says: str = ""
    """Instead of `caught_by`: a text that some violation must contain."""
    repairs_late: bool = False
    """Whether anti-entropy begins only after the workload, as if it had much to catch up on."""
    asks_stale_nodes: bool = False
    """Whether nodes that are behind keep their turn, as if nobody had noticed their absence."""

    def __str__(self) -> str:
        return f"rule {self.rule}: {self.name}" if self.rule else self.name

    def check(self, first_seed: Callable[[Callable[[int], bool]], int]) -> Result:
        """Assert that a seed fails without the safeguard and passes with it. Return that pass."""
        with self.removed():
            seed = first_seed(self._is_caught)
        for guard in (replace(self, repairs_late=False), self) if self.repairs_late else (self,):
            with self._started(seed) as run:
                guard._work(run)
                run.heal()
                result = run.result()
            assert result.ok, result.report()
        return result

    @contextmanager
    def removed(self) -> Iterator[None]:
        with Patch.context() as patch:
            disable_core_assertions(patch)  # the checkers must notice without their help
            self.remove(patch)
            yield

    @contextmanager
    def _started(self, seed: int) -> Iterator[Run]:
        with Run(seed, self.plan, () if callable(self.schedule) else self.schedule) as run:
            if callable(self.schedule):
                key = run.exact.keys[0] if self.plan.exact_clients else run.keys[0]
                run.schedule = tuple(self.schedule(run.cluster.preference_list(key)))
            run.begin()
            yield run

    def _work(self, run: Run) -> None:
        with Patch.context() as patch:
            if self.repairs_late:
                patch.setattr(RepairSchedule, "next", lambda schedule: None)
            if self.asks_stale_nodes:
                patch.setattr(Hedging, "on_behind", lambda *_: None)
            run.work()

    def _is_caught(self, seed: int) -> bool:
        with self._started(seed) as run:
            if self.says and run.history.violations:  # it would take minutes to time out
                return any(self.says in one.text for one in run.history.violations)
            with suppress(MalformedStateError):  # without checksums, a damaged state can be loaded
                self._work(run)
                run.heal()
            failed = [verdict for verdict in run.result().verdicts if not verdict.ok]
        if self.says:
            return any(self.says in text for verdict in failed for text in verdict.evidence)
        return any(verdict.checker in self.caught_by for verdict in failed)
