"""The Redis transaction commands: MULTI, EXEC and WATCH.

A transaction that writes may use only one key, unless `redis_consistency` is `per_key`. After
WATCH, it may use only the watched key. A single conditional write then both checks that the key is
unchanged and applies the transaction.
"""

from collections.abc import Sequence
from functools import partial

from dynamo_ray.add_ons.redis.commands.plans import Plan, join_all
from dynamo_ray.add_ons.redis.logic.budget import Budget, OverBudget
from dynamo_ray.add_ons.redis.logic.cell import TRACE_S, Cell, CommandError, Refusal
from dynamo_ray.add_ons.redis.logic.consistency import cross_slot, has_several_keys
from dynamo_ray.add_ons.redis.logic.databases import stored_key
from dynamo_ray.add_ons.redis.logic.jobs import Step, Words, run_nested
from dynamo_ray.add_ons.redis.replies import NULL_ARRAY, OK, Reply
from dynamo_ray.add_ons.redis.session import Session, Transaction, Watch
from dynamo_ray.process import runtime

ONE_KEY = (
    "CROSSSLOT a transaction with WATCH may use only the one watched key, because keys cannot"
    " change together; keep the data in one value"
)


def multi(session: Session, words: Words) -> Reply:
    if session.transaction is not None:
        raise CommandError("ERR MULTI calls can not be nested")
    session.transaction = Transaction(session.server.max_command_bytes, session.database)
    return OK


def discard(session: Session, words: Words) -> Reply:
    if session.transaction is None:
        raise CommandError("ERR DISCARD without MULTI")
    session.transaction = session.watch = None
    return OK


def unwatch(session: Session, words: Words) -> Reply:
    session.watch = None
    return OK


async def watch(session: Session, words: Words) -> Reply:
    if session.transaction is not None:
        raise CommandError("ERR WATCH inside MULTI is not allowed")
    key = stored_key(session.database, words[1])
    before = session.watch or Watch(key)
    if key != before.key or len(set(words[1:])) > 1:
        session.watch = Watch(None)
        # After an earlier failure, refuse only at EXEC, which resets the connection for its pool.
        if before.revision is None and len(set(words[1:])) == 1:
            return OK
        raise CommandError(ONE_KEY)
    if before.revision is None:
        session.watch, began_s = before, runtime.monotonic()
        step = Step(key, lambda cell, _: cell.revision, (), False)
        session.watch = Watch(key, await session.result(step), began_s)
    return OK


def exec_(session: Session, words: Words) -> Plan:
    transaction, watched = session.transaction, session.watch
    if transaction is None:
        raise CommandError("ERR EXEC without MULTI")
    session.transaction = session.watch = None
    if transaction.has_failed:
        raise CommandError("EXECABORT Transaction discarded because of previous errors.")
    if watched is not None and watched.revision is None:
        raise CommandError("EXECABORT an earlier WATCH has failed; repeat the transaction")
    budget, plans = session.budget, list[Plan]()
    budget.extend(len(transaction.queued))
    try:
        with budget:
            for queued in transaction.queued:
                budget.check()
                plans.append(queued())
    except Refusal as refusal:
        raise CommandError(f"EXECABORT {str(refusal).removeprefix('ERR ')}") from None
    steps = [step for plan in plans for step in plan.steps]
    writes = any(step.writes for step in steps)
    if watched is None:
        if writes and session.is_strict and has_several_keys(steps):
            raise cross_slot("the transaction")
        return Plan(steps, partial(_join, session, plans))
    assert watched.key is not None and watched.revision is not None
    if any(step.key != watched.key for step in steps):
        raise CommandError(ONE_KEY)
    guarded = partial(_run_if_unchanged, watched, steps, budget)
    step = Step(watched.key, guarded, (), writes)
    return Plan([step], partial(_join_guarded, session, plans))


def _run_if_unchanged(
    watched: Watch, steps: Sequence[Step], budget: Budget, cell: Cell, words: Words
) -> Reply:
    is_late = runtime.monotonic() - watched.began_s > TRACE_S
    if cell.revision != watched.revision or (is_late and cell.value is None):
        return NULL_ARRAY
    return run_nested(cell, steps, budget)


def _join_guarded(session: Session, plans: Sequence[Plan], replies: list[Reply]) -> Reply:
    (reply,) = replies
    return _join(session, plans, reply) if isinstance(reply, list) else reply


def _join(session: Session, plans: Sequence[Plan], replies: list[Reply]) -> Reply:
    """Build EXEC's reply from the per-key `replies`, and run queued commands that use no key."""
    joined: list[Reply] = []
    budget, database = session.budget, session.database
    budget.release()  # the steps' replies count again as part of the joined ones
    try:
        with budget:
            budget.check()
            for reply in join_all(plans, replies):
                budget.hold(reply)
                budget.check()
                joined.append(reply)
    except OverBudget as excess:
        session.database = database  # the client cannot tell which of its SELECTs have run
        steps = (step for plan in plans for step in plan.steps)
        for step, reply in zip(steps, replies, strict=True):
            if step.writes and not isinstance(reply, OverBudget):
                return CommandError(
                    f"UNKNOWN {excess.cause}, and may have changed some of its keys; read them,"
                    " and send less at once"
                )
        return budget.excess
    return joined
