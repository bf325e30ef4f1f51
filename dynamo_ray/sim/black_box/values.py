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
        self._read_by = {x: min(x.read_by, x.ended) for x in self.puts if x.context is None}
        """For each write without a context, the time by which it has read what it replaces."""
        for get in self.gets:
            for put in self._read_by.keys() & self.shown(get):
                self._read_by[put] = min(self._read_by[put], get.ended)
        self._unread = {put: self._successors(put) for put in self._read_by}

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
        """Return the writes that `put` cannot have read: those whose contexts lead back to it.

        This follows from the promise `once-only`.
        """
        found = {put}
        for one in self.puts:
            if one.began < put.ended and not found.isdisjoint(self.named.get(one, ())):
                found.add(one)
        return found - {put}

    def shown(self, get: Get) -> list[Put]:
        found = (self.by_value[value] for value in get.values if value in self.by_value)
        return sorted(found, key=lambda put: put.began)

    def may_miss(self, get: Get) -> set[Put]:
        """Return the writes that a read shows or need not show, even if it has heard of them all.

        A value may be missing only if a chain of writes, of which each may have replaced the one
        before, leads from it to a value that is shown, a delete, or a value that may have expired.
        A write without a context replaces nothing that began after it had returned, with whatever
        outcome, or after a read had shown it.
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
            hit = {one for one in begun if one.began < self._read_by[put]} - self._unread[put]
            begun = [one for one in begun if one not in hit]  # so that each is visited once
            todo += hit
        return found

    def may_return(self, put: Put, get: Get) -> bool:
        """Return whether a read may show a value although it was replaced.

        After a resent put, such a value can be a sibling again until the cluster has settled. It
        can stay if two writes without a context overlap, or if the nodes have forgotten the put
        (docs/internals/rare-limits.md#resent-puts).
        """
        if not self.limits.may_be_resent(put):
            return False
        if not get.is_final or not self.limits.remembers_puts:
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
    """
    for get in key.gets:
        shown = key.shown(get)
        for old in (one for one in shown if not key.may_return(one, get)):
            for put, named in key.named.items():
                if old in named and (put in shown or key.limits.must_see(get, put)):
                    yield f"{get} shows {old}, although {put} had its context"
                    break


def puts_overwrite(key: KeyCalls) -> Iterator[str]:
    """Report the values that are read although a later write without a context replaced them.

    This checks the promise `plain-overwrite`, which holds if neither write is `degraded`. Until
    something fails, such writes leave one value even if they race.
    """
    limits, without_context = key.limits, [put for put in key.puts if put.context is None]
    for get in key.gets:
        for old in (one for one in key.shown(get) if not key.may_return(one, get)):
            for put in without_context:
                if limits.must_overwrite(put, old) and limits.must_see(get, put):
                    yield f"{get} shows {old}, although {put} came later, without a context"
                    break
        plain = [put for put in key.shown(get) if put.context is None]
        if len(plain) > 1 and limits.has_never_failed(key.puts[0], get):
            yield f"{get} shows both {plain[0]} and {plain[1]}, although nothing has failed"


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
