"""Asks the members which secrets they have, and who still depends on an old one."""

from typing import Any

from dynamo_ray.actors import fleet
from dynamo_ray.actors.calls.replies import replies

ANSWER_S = 5.0


def collect(cluster: str) -> dict[str, dict[str, Any]]:
    """Return each member's report, which is empty if the member is not up."""

    def report(actor: Any) -> Any:
        return actor.member._secret_report() if actor.member else {}  # see actor_stub.py

    calls = {
        name: one.__ray_call__.remote(report)
        for name, one in fleet.registry.members(cluster).items()
    }
    answers = replies(calls, ANSWER_S)
    return {name: answers.get(name, {}) for name in calls}
