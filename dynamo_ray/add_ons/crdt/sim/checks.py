"""Checks the results of simulated CRDT operations against the model in crdt/sim/history.py."""

from collections.abc import Iterable, Sequence

from dynamo_ray.add_ons.crdt.encoding import decode
from dynamo_ray.add_ons.crdt.logic.header import is_shared
from dynamo_ray.add_ons.crdt.sim.history import (
    Assigned,
    Events,
    Model,
    SharedCall,
    lasting_additions,
    shown,
)
from dynamo_ray.sim.checkers.history import FAILED, OK, History
from dynamo_ray.sim.checkers.ordinary_keys import Verdict


def reads_match_model(model: Model) -> Iterable[str]:
    """Check that each CRDT read returned the value that the reference model computes for it."""
    for call in model.calls:
        if call.is_read and call.outcome == OK:
            due = shown(call.kind, model.read_by(call.read).live)
            if call.result != due:
                yield f"{call} shows {call.result}, but the changes that it includes give {due}"


def additions_kept(model: Model) -> Iterable[str]:
    """Report lost additions: those that were acknowledged, but never reached the final value."""
    for call, final in _acknowledged(model):
        is_due = any(one.call is call for one in lasting_additions(call.batch))
        if is_due and call not in final.changes:
            yield f"{call} was acknowledged, but is missing in the end"


def removals_hold(model: Model) -> Iterable[str]:
    """Report additions that are in a CRDT's final value although a successful call removed them."""
    for call, final in _acknowledged(model):
        for text in sorted(map(str, model.removed_by(call, call.read) & final.live)):
            yield f"{text} is there in the end, although {call} removed it"


def removals_repeated(model: Model) -> Iterable[str]:
    """Check that a removal which found an item gone ends only once that is acknowledged."""
    for call in model.calls:
        if call.outcome != OK or call.removes is None or lasting_additions(call.batch):
            continue
        found = {one.fact for one in model.removed_by(call, call.read)}
        assigned = {fact.field for fact in found if isinstance(fact.content, Assigned)}
        read = model.read_by(call.read)
        unwritten = (read.added & read.removed) - model.acknowledged_by(call.ended).removed
        gone = {one.fact for one in unwritten if one.fact.field not in assigned} - found
        if any(map(call.removes, gone)):
            yield f"{call} relies on an earlier removal, which may have fewer than W copies"


def failures_invisible(model: Model) -> Iterable[str]:
    """Check that no read includes a change that was reported as failed."""
    included = {one for call in model.calls for one in model.read_by(call.read).changes}
    for call in model.calls:
        if call.outcome == FAILED and call in included:
            yield f"{call} was reported as failed, but a read includes it"


def is_edit_of(payload: bytes, value: bytes) -> bool:
    """Return whether `payload` is `value` without some entries. Reads show if they were live."""
    if not (is_shared(payload) and is_shared(value)):
        return False
    edited, whole = decode(payload), decode(value)
    if (edited.parts.keys(), edited.clock_writers) != (whole.parts.keys(), whole.clock_writers):
        return False
    pairs = ((part, whole.parts[writer]) for writer, part in edited.parts.items())
    is_part = all(a.seen == b.seen and a.entries.items() <= b.entries.items() for a, b in pairs)
    return is_part and edited.kind == whole.kind and bool(edited.erased)


def _acknowledged(model: Model) -> Iterable[tuple[SharedCall, Events]]:
    """Yield (call, updates) for each successful CRDT call.

    `updates` holds all the updates of the call's key that the simulation's final read saw.
    """
    # A change is exempt if power losses or disk faults destroyed all of its copies.
    finals: dict[bytes, Events] = {}
    for call in model.calls:
        if call.is_final and call.outcome == OK and call.key not in finals:
            finals[call.key] = model.read_by(call.read)
    for call in model.calls:
        is_lost = any(put.write.number in model.history.lost for put in call.puts[-1:])
        if call.outcome == OK and not call.is_final and not is_lost and call.key in finals:
            yield call, finals[call.key]


CHECKERS = reads_match_model, additions_kept, removals_hold, removals_repeated, failures_invisible


def check_shared(
    history: History, calls: Sequence[SharedCall], failures: Iterable[str]
) -> tuple[Verdict, ...]:
    """Check the CRDT `calls` of a simulated run, and return one verdict per check.

    `failures` lists the calls that failed after all faults had ended. It must be empty to pass.
    """
    model = Model(history, calls)
    verdicts = [Verdict(one.__name__, tuple(one(model))[:20]) for one in CHECKERS]
    return *verdicts, Verdict("shared_answers", tuple(failures))
