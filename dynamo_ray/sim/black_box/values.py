"""The promises about the values of ordinary keys. Each rule names the promise that it checks."""

from collections.abc import Hashable, Iterator, Sequence

from dynamo_ray.sim.black_box.calls import FAILED, OK, Calls, Get, Put, by_key
from dynamo_ray.sim.black_box.limits import Limits


class KeyCalls:
    """The successful reads of one key, and the writes that may have been applied."""

    def __init__(self, puts: Sequence[Put], gets: Sequence[Get], limits: Limits) -> None:
        self.limits = limits
        self.puts = [put for put in puts if put.outcome != FAILED]
        self.gets = [get for get in gets if get.outcome == OK]
        self.by_value: dict[Hashable, Put] = {p.value: p for p in self.puts if p.value is not None}
        self.last_effect = {put: limits.last_effect(put) for put in self.puts}
        self._sources: dict[bytes | None, list[Get | Put]] = {}
        for call in list[Get | Put]((*self.gets, *self.puts)):
            if call.returned is not None:
                self._sources.setdefault(call.returned, []).append(call)
        self.named = {put: self._named_by(put) for put in self.puts if put.context is not None}
        """For each write with a context, the writes that its caller had seen or made."""
        self._late = {put: self._hit_late_by(put) for put in self.puts if put.context is None}
        self._spared = {put: self._successors(put) for put in self._late}

    def _named_by(self, put: Put) -> set[Put]:
        sources = self._sources.get(put.context, [])
        # Absent keys all have one context, so a later read may have returned it too.
        sources = [one for one in sources if one.began <= put.ended]
        seen = (self._seen_by(one) if isinstance(one, Get) else [one] for one in sources)
        return set[Put]().union(*seen) - {put}

    def _seen_by(self, get: Get) -> list[Put]:
        """Return the puts that a read shows, or the only delete that can have emptied the key."""
        if get.values:
            return self.shown(get)
        begun = [put for put in self.puts if put.began <= get.ended]
        ends = [put for put in begun if put.value is None or put.ttl_us]
        if len(ends) != 1 or ends[0].value is not None:
            return []
        had_value = any(put.value is not None and self.limits.must_see(get, put) for put in begun)
        return ends if had_value else []

    def _successors(self, put: Put) -> set[Put]:
        """Return the writes that `put` must spare: those whose contexts lead back to it.

        This follows from the promise `once-only`.
        """
        found = {put}
        for one in self.puts:
            if one.began < self.last_effect[put] and not found.isdisjoint(self.named.get(one, ())):
                found.add(one)
        return found - {put}

    def _hit_late_by(self, put: Put) -> list[Put]:
        """Return the writes that `put`, which has no context, may replace after it has returned.

        A put that timed out may still be applied (docs/using/limits.md#limits). One that has
        succeeded can be applied late only after a freeze, and then spares the writes that must have
        seen it.
        """
        if not self.limits.may_be_minted_late(put):
            return []
        later = [one for one in self.puts if put.ended <= one.began < self.last_effect[put]]
        if put.outcome != OK:
            return later
        hit = [one for one in later if one.context is None and (put.degraded or one.degraded)]
        return hit + [
            one for one in later if one.context is not None and not self.follows(one, put)
        ]

    def follows(self, put: Put, earlier: Put) -> bool:
        """Return whether the context of `put` is from `earlier`, or a read that had to see that."""
        return any(
            one is earlier or (isinstance(one, Get) and self.limits.must_see(one, earlier))
            for one in self._sources.get(put.context, ())
        )

    def shown(self, get: Get) -> list[Put]:
        found = (self.by_value[value] for value in get.values if value in self.by_value)
        return sorted(found, key=lambda put: put.began)

    def may_miss(self, get: Get) -> set[Put]:
        """Return the writes that a read shows or need not show, even if it has heard of them all.

        A value may be missing only if a chain of writes, of which each may have replaced the one
        before, leads from it to a value that is shown, a delete, or a value that may have expired.
        """
        begun = [put for put in self.puts if put.began <= get.ended]
        latest = get.ended + self.limits.tolerance_us
        ends = [p for p in begun if p.value is None or 0 < p.ttl_us <= latest - p.began]
        todo, found = [*self.shown(get), *ends], set[Put]()
        while todo:
            if (put := todo.pop()) in found:
                continue
            found.add(put)
            if put.context is not None:
                todo += self.named[put]
                continue
            late = (one for one in self._late[put] if one.began <= get.ended)
            hit = {*late, *(one for one in begun if one.began < put.ended)} - self._spared[put]
            begun = [one for one in begun if one not in hit]  # so that each is visited once
            todo += hit
        return found

    def may_return(self, put: Put, get: Get) -> bool:
        """Return whether a read may show a value although it was replaced.

        After a resent put, such a value can be a sibling again until the cluster has settled. It
        can stay if two writes without a context overlap
        (docs/internals/rare-limits.md#resent-puts).
        """
        if not self.limits.may_be_resent(put):
            return False
        if not get.is_final:
            return True
        return put.context is None and any(
            one is not put
            and one.context is None
            and one.began < put.ended
            and put.began < one.ended
            for one in self.puts
        )


def keys_of(calls: Calls, limits: Limits) -> list[KeyCalls]:
    puts = by_key(calls.puts)
    return [KeyCalls(puts.get(key, ()), gets, limits) for key, gets in by_key(calls.gets).items()]


def values_written(key: KeyCalls) -> Iterator[str]:
    """Report the values that are read although no put can have written them.

    This checks the promise `truthful-errors`: every value comes from a put that had begun, and did
    not fail.
    """
    for get in key.gets:
        for value in sorted(get.values, key=repr):
            if value not in key.by_value or key.by_value[value].began > get.ended:
                yield f"{get} shows {value!r}, which no put can have written"


def values_kept(key: KeyCalls) -> Iterator[str]:
    """Report the acknowledged values that a read misses although nothing has replaced them.

    This checks the promises `never-lost`, `fresh-reads` and `conflicts-kept`. A resend that undoes
    a later write (`once-only`) is reported too, and so is a lifetime that ends early
    (`timely-expiry`).
    """
    for get in key.gets:
        excused = key.may_miss(get)
        for put in key.puts:
            if put not in excused and key.limits.must_see(get, put):
                yield f"{get} misses {put}, which nothing has replaced"


def contexts_replace(key: KeyCalls) -> Iterator[str]:
    """Report the values that are read although a later write had their context.

    This checks the promises `conflicts-kept` and `once-only`. A get's context replaces the versions
    that the get returned, and a put's context replaces that put's value
    (docs/using/guide.md#contexts-and-siblings). They never come back.

    A put without a context may be made twice. A read that need not see both versions replaces the
    other one only once the cluster has settled.
    """
    for get in key.gets:
        shown = key.shown(get)
        for old in (one for one in shown if not key.may_return(one, get)):
            for put, named in key.named.items():
                is_due = old in named and (
                    old.context is not None or key.follows(put, old) or get.is_final
                )
                if is_due and (put in shown or key.limits.must_see(get, put)):
                    yield f"{get} shows {old}, although {put} had its context"
                    break


def puts_overwrite(key: KeyCalls) -> Iterator[str]:
    """Report the values that are read although a later write without a context replaced them.

    This checks the promise `plain-overwrite`, which holds if neither write is `degraded`.
    """
    limits, without_context = key.limits, [put for put in key.puts if put.context is None]
    for get in key.gets:
        for old in (one for one in key.shown(get) if not key.may_return(one, get)):
            for put in without_context:
                if put.degraded and limits.may_spare(put, key.puts):
                    continue
                if limits.must_overwrite(put, old) and limits.must_see(get, put):
                    yield f"{get} shows {old}, although {put} came later, without a context"
                    break


def values_expire(key: KeyCalls) -> Iterator[str]:
    """Report the values that are read after their lifetime.

    This checks the promise `timely-expiry`. The expiry goes by the clocks of most machines, not by
    the client's.
    """
    for get in key.gets:
        for put in key.shown(get):
            if 0 < put.ttl_us < get.began - key.last_effect[put] - key.limits.tolerance_us:
                yield f"{get} shows {put}, whose lifetime of {put.ttl_us / 1e6:g} s was over"


RULES = values_written, values_kept, contexts_replace, puts_overwrite, values_expire
