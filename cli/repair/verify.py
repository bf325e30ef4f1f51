"""The `verify` command, which finds differences between replicas."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from .. import render
from ..connect import connected
from ..exits import Exit
from ..keys.list_keys import example
from ..options import JSON, Target
from .repair import PARTITION, check_partition

if TYPE_CHECKING:
    from dynamo_ray.admin.verify import Difference, VerifyResult
    from dynamo_ray.admin.votes import VoteComparison

EXAMPLES_SHOWN = 3


async def verify(target: Target, partition: int | None = PARTITION, as_json: bool = JSON) -> None:
    """Compare the copies of all keys, and show where they differ.

    For exact keys, also checks that every owner can vote in Paxos, and that a
    majority holds the same value. Exits with code 9 if a check fails or an owner cannot be read.
    """
    from dynamo_ray.admin.verify import verify as compare
    from dynamo_ray.admin.votes import compare as compare_votes

    def moved(done: int, total: int) -> None:
        bar.at(done / total, f"{done:,} of {total:,} partitions")

    partitions = None if partition is None else [partition]
    async with connected(target, members_only=True) as connection:
        check_partition(connection, partition)
        session, credentials = connection.client.session, connection.credentials
        with render.Progress("verifying", 1.0) as bar:
            found = await compare(session, credentials, partitions, moved)
            votes = await compare_votes(session, credentials, partitions)
    if as_json:
        shown, exact = found.to_dict(), votes.to_dict() | {"examples": votes.examples}
        for one in (*shown["differences"], exact):
            one["examples"] = [render.named("key", key) for key in one["examples"]]
        render.show_result("verify/1", **shown, exact=exact)
    else:
        _show_verified(found)
        _show_votes(votes)
    if not (found.are_equal and votes.is_whole):
        raise SystemExit(Exit.DEGRADED)


def _show_verified(found: VerifyResult) -> None:
    if found.differences:
        heads = ("PARTITION", "KEYS DIFFER", "LACKING", "FOR EXAMPLE", *[""] * (EXAMPLES_SHOWN - 1))
        rows = [_difference_row(one) for one in found.differences]
        render.show_table(heads, rows, right=(0, 1), spare=range(len(heads) - 1, 2, -1))
    differing = sum(one.keys for one in found.differences)
    render.show(
        f"{found.partitions:,} partitions compared: "
        + (f"{differing:,} keys differ" if differing else "all copies that were read are equal")
    )
    for names, partitions in _by_owners(found.unread).items():
        render.warn(f"{names} did not send their copies of {partitions:,} partitions")
    for names, partitions in _by_owners(found.doubted).items():
        render.warn(
            f"{names} cannot prove that {partitions:,} partitions are complete; they are being "
            "compared"
        )
    if found.differences:
        render.log("`dynamo-ray repair run` compares and repairs them now", "dim")


def _show_votes(votes: VoteComparison) -> None:
    if votes.keys:
        same = votes.keys - votes.split
        render.show(f"{same:,} of {votes.keys:,} exact keys are the same at a majority of owners")
    if votes.split:
        examples = ", ".join(map(example, votes.examples[:EXAMPLES_SHOWN]))
        render.warn(f"the others, for example {examples}, become the same at their next read")
    for names, partitions in _by_owners(votes.lacking).items():
        render.warn(f"{names} did not vote on exact keys of {partitions:,} partitions")
    if votes.short:
        render.warn(
            f"exact keys of {len(votes.short):,} partitions can be neither read nor written"
            ": too few of their owners vote"
        )


def _difference_row(one: Difference) -> tuple[str, ...]:
    lacking = " ".join(f"{name}:{count:,}" for name, count in one.lacking.items() if count)
    examples = [*map(example, one.examples[:EXAMPLES_SHOWN])]
    examples += [""] * (EXAMPLES_SHOWN - len(examples))
    return str(one.partition), f"{one.keys:,}", lacking or "-", *examples


def _by_owners(where: dict[int, list[str]]) -> dict[str, int]:
    return Counter(" ".join(sorted(names)) for names in where.values())
