"""Checks the invariants that `Call`, `Put` and `Get` state, after each of their events.

A broken one is an AssertionError in the simulated process, which fails the run.
"""

from typing import Any

from dynamo_ray.core.client.call import Call
from dynamo_ray.core.coordination.coordinator import Coordinator
from dynamo_ray.core.coordination.operation import Operation
from dynamo_ray.sim.virtual.patching import Patches

# The events of a call, each with the place of the time among its arguments.
CALL_EVENTS = {"start": 1, "start_later": 0, "on_reply": 2, "on_failure": 2, "on_wake": 1}


def check_state_machines(patches: Patches) -> None:
    for event, place in CALL_EVENTS.items():
        _check_call_after(patches, event, place)

    # The effects of each event of a put or get come here, even if there are none.
    @patches.wrap(Coordinator, "_perform")
    def perform(original: Any, self: Coordinator, operation: Operation, effects: Any) -> None:
        operation.state_machine.check_invariants()
        original(self, operation, effects)


def _check_call_after(patches: Patches, event: str, place: int) -> None:
    @patches.wrap(Call, event)
    def checked(original: Any, self: Call[Any], *args: Any) -> Any:
        effects = original(self, *args)
        self.check_invariants(args[place])
        return effects
