"""The promises about which calls succeed. Each rule names the promise that it checks."""

from collections.abc import Iterator
from itertools import chain

from dynamo_ray.sim.black_box.calls import OK, Call, Calls, Change, Put, by_key
from dynamo_ray.sim.black_box.limits import Limits


def calls_answered(calls: Calls, limits: Limits) -> Iterator[str]:
    """Report the calls that fail although the cluster has settled after the last fault.

    This checks the promise `always-writable`, and the same for reads.
    """
    shared = chain(calls.changes, calls.shared_reads)
    for call in chain(calls.puts, calls.gets, shared, calls.locks, calls.others):
        if call.is_final and call.outcome != OK:
            yield f"{call} did not succeed, although all faults had ended"


def writes_accepted(calls: Calls, limits: Limits) -> Iterator[str]:
    """Report the writes that fail although no machine, or only one other machine, was faulty.

    This checks the promise `one-faulty-machine`. During a fault, it needs default options.
    """
    writes: list[Put | Change] = [*calls.puts, *calls.changes]
    of_key = by_key(writes)
    for write in writes:
        if write.outcome != OK and not limits.may_refuse(write, of_key[write.key]):
            yield from _unexcused(write, limits)


def reads_answered(calls: Calls, limits: Limits) -> Iterator[str]:
    """Report the reads that fail although no machine, or only one other machine, was faulty.

    This checks the promise `one-faulty-machine`. During a fault, it needs default options.
    """
    for read in chain(calls.gets, calls.shared_reads):
        if read.outcome != OK:
            yield from _unexcused(read, limits)


def owners_answer(calls: Calls, limits: Limits) -> Iterator[str]:
    """Report the results that are `degraded` although enough owners were healthy.

    This checks the promise `one-faulty-machine`. A result is `degraded` if fewer than R owners
    answer, or W for a write (docs/using/guide.md#consistency-during-failures). That takes a fault
    of more than one node, and makes a strict call fail.
    """
    for call in chain(calls.puts, calls.gets, calls.shared_reads):
        if call.outcome == OK and call.degraded and not limits.may_be_degraded(call):
            why = "it was strict" if call.strict else "enough owners were healthy"
            yield f"{call} was degraded, although {why}"


def _unexcused(failed: Call, limits: Limits) -> Iterator[str]:
    if failed.is_final:  # `calls_answered` reports it
        return
    what = f"raised {failed.error}" if failed.error else "did not succeed"
    if limits.is_faultless(failed):
        yield f"{failed} {what}, although nothing was faulty"
    elif limits.must_be_available(failed):
        yield f"{failed} {what}, although at most one machine was faulty"


RULES = calls_answered, writes_accepted, reads_answered, owners_answer
