"""The one answer to "may the next node be taken down?", computed from the members' statuses.

A cluster is healthy if `problems` finds none. `status`, the live page, the metrics and rolling
restarts all ask it. A field that is absent, as at a coordinator, counts as no problem.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from dynamo_ray.core.membership.failing_writes import WRITES

Statuses = Mapping[str, Mapping[str, Any]]
WORK = {
    "doubted": "{} has {:,} doubted partitions that are not rebuilt yet",
    "behind": "{} has yet to compare {:,} partitions for missed writes",
    "votes": "{} does not vote on exact keys of {:,} partitions yet",
    "unhealed": "{} has yet to heal the exact keys of {:,} partitions",
    "hints": "{} has not yet delivered {:,} hints to other nodes",
    "transfers": "{} has yet to move {:,} partition copies to other nodes",
}
"""The kinds of work that a node finishes by itself, with their descriptions."""
DECAY = "lost files", "failing writes"
"""The kinds of problems of a node's data directory."""


class Problem(NamedTuple):
    """A reason why a cluster is not healthy. `left` is the amount of work that will end it."""

    member: str  # empty if it concerns the whole cluster
    kind: str
    text: str
    left: int = 0


def work_left(status: Mapping[str, Any]) -> dict[str, int]:
    """Return the amount of each kind of `WORK` in a member's status."""
    exact = status.get("exact", {})
    return {
        "doubted": status.get("doubted", 0),
        "behind": status.get("behind", 0),
        "votes": exact.get("without_votes", 0),
        "unhealed": exact.get("unhealed", 0),
        "hints": sum(status.get("hints", {}).values()),
        "transfers": status.get("handover", {}).get("left", 0),
    }


def problems(statuses: Statuses, moving: int = 0, n: int = 0) -> list[Problem]:
    """Return all reasons why it is unsafe to stop a member now.

    `statuses` maps member names to status reports, and `moving` counts the requested transfers.
    `n` is the number of copies, without which lost votes look like votes that are being copied.
    """
    down = {name for name, status in statuses.items() if status["state"] != "up"}
    found = [one for name, status in statuses.items() for one in _of_member(name, status, down)]
    if lost := _lost_votes(statuses, n):
        text = (
            f"exact keys of {lost:,} partitions are refused, because most of their owners have lost"
            " their votes; `dynamo-ray repair accept-loss` goes on with what is left, but may lose"
            " writes"
        )
        found.append(Problem("", "lost votes", text, lost))
    if moving and not any(one.kind == "transfers" for one in found):
        text = f"{moving} partition copies are still being moved to other nodes"
        found.append(Problem("", "transfers", text, moving))
    return found


def grouped_advice(advice: Mapping[str, Iterable[str]]) -> Iterator[str]:
    """Yield each of the members' warnings once, with the names of all that it concerns."""
    reporters: dict[str, list[str]] = {}
    for name, warnings in advice.items():
        for warning in dict.fromkeys(warnings):
            text = warning.removeprefix(f"{name}: ")
            reporters.setdefault(text, []).extend([name] * (text != warning))
    for text, names in reporters.items():
        yield f"{', '.join(names)}: {text}" if names else text


def _of_member(name: str, status: Mapping[str, Any], down: Collection[str]) -> Iterator[Problem]:
    yield from _decay(name, status)
    if name in down:
        reason = f" ({status['problem']})" if status.get("problem") else ""
        yield Problem(name, "state", f"{name} is {status['state']}{reason}")
    elif lacks := status.get("lacks"):
        yield Problem(name, lacks, f"{name} does not have enough free {lacks} for new data")
    suspected = status.get("suspected", {}).keys()
    if unreachable := sorted(suspected - down):
        yield Problem(name, "link", f"{name} cannot reach {', '.join(unreachable)}")
    if drain := status.get("drain"):
        yield Problem(name, "drain", _describe_drain(name, drain["left_s"], status))
    if status.get("checks_disk"):
        yield Problem(name, "check", f"{name} is still checking whether its disk is an old copy")
    # What only waits for a node that is away is part of that node's problem.
    away, work = {*down, *suspected}, work_left(status)
    if skipped := [one for one in status.get("skipped", ()) if one not in away]:
        yield Problem(name, "skipped", f"{name} reports missed writes to {', '.join(skipped)}")
    if (peers := status.get("behind_with")) and away.issuperset(peers):
        del work["behind"]
    for kind, left in work.items():
        if left:
            yield Problem(name, kind, WORK[kind].format(name, left), left)


def _decay(name: str, status: Mapping[str, Any]) -> Iterator[Problem]:
    if lost := status.get("lost_files"):
        text = (
            f"{name} has data that a restart would lose, because {lost}; stop no node, run"
            " `dynamo-ray backup create` now, and then see 'Lost files' in"
            " docs/operating/troubleshooting.md"
        )
        yield Problem(name, "lost files", text)
    for kind, error in status.get("failing_writes", {}).items():
        text = (
            f"{name} keeps failing to {WRITES.get(kind, f'write its {kind}')}: {error}; check the"
            " disk's space, inodes and permissions, but delete none of the node's files"
        )
        yield Problem(name, "failing writes", text)


def _describe_drain(name: str, left_s: float | None, status: Mapping[str, Any]) -> str:
    text = f"Ray drains the machine of {name}"
    if left_s is None:
        return text
    text += f", which ends in {left_s:.0f} s"
    needed_s = status.get("progress", {}).get("transfers", {}).get("left_s") or 0
    if needed_s > left_s:
        text += (
            f", but moving its data takes about {needed_s:.0f} s; the rest must come from the other"
            " owners, so keep them up"
        )
    return text


def _lost_votes(statuses: Statuses, n: int) -> int:
    """Return the number of partitions whose exact keys wait for `repair accept-loss`."""
    lacking = Counter(at for one in statuses.values() for at in one.get("missing_votes", ()))
    return sum(owners > n // 2 for owners in lacking.values()) if n > 1 else 0
