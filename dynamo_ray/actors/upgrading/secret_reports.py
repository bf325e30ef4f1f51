"""Asks the members which secrets they have, and who still depends on an old one."""

from typing import Any

from dynamo_ray.actors import fleet
from dynamo_ray.actors.calls.replies import replies

ANSWER_S = 5.0


def collect(cluster: str) -> dict[str, dict[str, Any]]:
    """Return each member's report, which is empty if the member is not up."""

    # A nested function is pickled by value, so that it also runs in an earlier release.
    def report(actor: Any) -> Any:
        member = getattr(actor, "member", actor)  # see actor_stub.py
        if hasattr(member, "_secret_report"):
            return member._secret_report()
        return {} if member is None else {"is_too_old": True}

    calls = {
        name: one.__ray_call__.remote(report)
        for name, one in fleet.registry.members(cluster).items()
    }
    answers = replies(calls, ANSWER_S)
    return {name: answers.get(name, {}) for name in calls}
