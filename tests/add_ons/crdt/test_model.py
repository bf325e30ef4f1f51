"""Random histories in which every copy must show what a plain observed-remove set says."""

from collections import Counter
from random import Random

import pytest

from dynamo_ray.add_ons.crdt.logic import compaction, policy
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.version import Kind
from tests.add_ons.crdt.model import GET, GRACE_S, NODES, Call, Copies

pytestmark = pytest.mark.extended


class History:
    """Drives `Copies` at random, and tracks the events that each copy has received.

    An event is (verb, item, id of the addition). A removal has "removed" the live additions that it
    has read. It "may remove" those that it saw removed already, and with thinning all earlier ones.
    """

    STEPS, WEIGHTS = 90, (5, 16, 2, 3, 1, 1)

    def __init__(self, seed, thins=False):
        self.rng, self.copies, self.thins = Random(seed), Copies(), thins
        self.events = [frozenset() for _ in NODES]
        self.calls, self.late, self.begun = [], [], set()
        self.counts, self.checked = Counter(), set()

    def run(self):
        actions = self.begin, self.advance, self.arrive, self.copy, self.restart, self.prune
        for step in range(self.STEPS):
            self.rng.choices(actions, self.WEIGHTS)[0](step)
            if not self.thins:  # a copy without the thinning compaction may keep a name for longer
                self.check()
        while self.late:
            self.arrive(None)
        self.converge()
        return self.counts

    def node(self):
        return self.rng.choice(NODES)

    def begin(self, step):
        items = self.rng.sample(range(2 if self.thins else 5), self.rng.choice((1, 2)))
        is_addition = self.rng.random() < 0.55
        shared = self.copies.set
        call = Call(shared.update(items) if is_addition else shared.difference_update(items))
        call.removes = () if is_addition else items
        call.change = {("added", item, step) for item in items if is_addition}
        call.read, call.state = frozenset(), None
        self.begun |= call.change
        self.calls.append(call)

    def advance(self, _):
        if not self.calls:
            return
        call = self.calls[-1] if self.rng.random() < 0.7 else self.rng.choice(self.calls)
        if self.rng.random() < 0.04:
            self.counts["abandoned"] += 1
            call.request = None
        elif call.request is GET:
            self.read(call)
        else:
            self.write(call)
        if call.request is None:
            self.calls.remove(call)

    def read(self, call):
        nodes = self.rng.sample(NODES, self.rng.choice((1, 1, 2)))
        found = self.copies.get(*nodes)
        call.read, call.state = frozenset().union(*(self.events[n] for n in nodes)), found._state
        seen = {one[1:] for one in (self.begun if self.thins else call.read) if one[0] == "added"}
        call.change = {one for one in call.change if one[0] == "added"}  # the last read counts
        call.change |= {("may remove", *one) for one in seen if one[0] in call.removes}
        live = additions(call.read, "removed", "may remove")
        call.change |= {("removed", *one) for one in live if one[0] in call.removes}
        call.answer(found)

    def write(self, call):
        put, (first, second) = call.request, self.rng.sample(NODES, 2)
        events = set() if put.is_reservation or put.is_notice else call.change
        events = frozenset(events | call.read if put.is_compaction else events)
        if put.is_compaction:  # a further put only confirms it
            call.change = set()
        result = self.mint(put, events, first, again=False)
        if self.rng.random() < 0.4:
            kind = (
                "reservation"
                if put.is_reservation
                else "compaction"
                if put.is_compaction
                else "change"
            )
            kind = "notice" if put.is_notice else kind
            self.counts[f"{kind} minted twice"] += 1
            if self.rng.random() < 0.5:
                result = self.mint(put, events, second, again=True)
            else:
                self.late.append(lambda: self.mint(put, events, second, again=True))
        call.answer(result)

    def mint(self, put, events, node, again):
        result, delta = self.copies.mint(put, node, again)
        self.events[node] |= events
        for other in NODES:
            if delta and other != node and self.rng.random() < 0.3:
                self.late.append(lambda other=other: self.receive(other, delta, events))
        return result

    def receive(self, node, state, events):
        self.copies.receive(node, state)
        self.events[node] |= events

    def arrive(self, _):
        if self.late:
            self.late.pop(self.rng.randrange(len(self.late)))()

    def copy(self, _):
        source = self.node()
        self.receive(self.node(), self.copies.states[source], self.events[source])

    def restart(self, _):
        self.copies.restart(self.node())

    def converge(self):
        self.copies.converge()
        self.events = [frozenset().union(*self.events)] * len(NODES)
        self.check()

    def prune(self, _):
        # Pruning waits until all messages have expired. Calls may outlast it, unless their read is
        # outdated, in which case they read again (tests/add_ons/crdt/test_compaction.py).
        self.late.clear()
        self.converge()
        current = self.copies.get(0)._state
        self.calls = [one for one in self.calls if one.state in (None, current)]
        before = self.copies.states[0]
        self.copies.prune()
        self.counts["pruned"] += before != self.copies.states[0]

    def check(self):
        for node, copy in enumerate(zip(self.copies.states, self.events, strict=True)):
            if copy[0] is None or copy in self.checked:
                continue
            self.checked.add(copy)
            events, shown = self.events[node], self.copies.shows(node) or set()
            assert shown <= {item for item, _ in additions(events, "removed")}, "an item is back"
            kept = {item for item, _ in additions(events, "removed", "may remove")}
            assert shown >= kept, "an item is lost"
            self.counts["hidden"] += any(v.kind == Kind.PURGED for v in self.copies.versions(node))


class BusyHistory(History):
    """A history whose clock is pruned while copies differ, and calls pause for up to `grace_s`."""

    STEPS, WEIGHTS = 250, (5, 14, 2, 6, 2, 6)

    def begin(self, step):
        super().begin(step)
        self.calls[-1].ends_ms = self.copies.now_ms + GRACE_S * 1000

    def prune(self, _):
        self.late.clear()
        if self.rng.random() < 0.5:
            self.converge()
        self.copies.now_ms += self.rng.choice((1, 10, 60)) * 1000
        self.calls = [one for one in self.calls if one.ends_ms > self.copies.now_ms]
        if (step := self.copies.sweep()) and not step.only_dates:
            self.counts["pruned in use" if step.is_busy else "pruned"] += 1


class Erasing:
    """Makes a history's nodes erase removed items, each at its own times."""

    def copy(self, step):
        node = self.node()
        held, shown = self.copies.states[node], self.copies.shows(node)
        if self.copies.erase(node):
            self.counts["erased"] += 1
            erased = self.copies.states[node]
            assert self.copies.shows(node) == shown and not self.copies.erase(node)
            assert merge(held, erased) == merge(erased, held) == erased
        super().copy(step)


def additions(events, *unless):
    """Return the (item, id) of each addition in `events` that has no event of these verbs."""
    added = {one[1:] for one in events if one[0] == "added"}
    return added - {one[1:] for one in events if one[0] in unless}


def run_histories(monkeypatch, seeds, thins=False, history=History):
    monkeypatch.setattr(policy, "patience_s", lambda *_: 0)  # these calls cannot sleep
    counts = Counter()
    for name in ("_forgettable", "_surplus_repeats"):
        monkeypatch.setattr(compaction, name, counting(getattr(compaction, name), name, counts))
    for seed in seeds:
        monkeypatch.setattr(policy, "COMPACTION_PERIOD", (1, 3, 61)[seed % 3])
        monkeypatch.setattr(policy, "SMALL_BYTES", (0, 250, 4096, 4096)[seed % 4])
        try:
            counts.update(history(seed, thins).run())
        except AssertionError as error:
            raise AssertionError(f"seed {seed}: {error}") from error
    return counts


def counting(function, name, counts):
    def counted(*args):
        found = function(*args)
        counts[name] += bool(found)
        return found

    return counted


def test_every_replica_matches_a_reference_observed_remove_set(monkeypatch, seeds):
    counts = run_histories(monkeypatch, range(2 * len(seeds)))
    twice = [f"{kind} minted twice" for kind in ("reservation", "change", "compaction")]
    assert counts["notice minted twice"], counts
    for case in (*twice, "abandoned", "hidden", "pruned", "_forgettable"):
        assert counts[case] >= len(seeds) // 4, counts


def test_replicas_match_the_reference_set_if_the_clock_is_pruned_during_use(monkeypatch, seeds):
    counts = run_histories(monkeypatch, range(len(seeds)), history=BusyHistory)
    for case in ("pruned in use", "pruned", "_forgettable"):
        assert counts[case] >= len(seeds) // 4, counts


@pytest.mark.parametrize("usual", [History, BusyHistory])
def test_replicas_match_the_reference_set_while_nodes_erase_items(monkeypatch, seeds, usual):
    history = type("ErasingHistory", (Erasing, usual), {})
    counts = run_histories(monkeypatch, range(2 * len(seeds)), history=history)
    assert counts["erased"] >= len(seeds) // 2


def test_set_compaction_keeps_an_item_that_was_added_again_after_its_last_removal(
    monkeypatch, seeds
):
    monkeypatch.setattr(compaction, "SPARE_REPEATS", 0)
    counts = run_histories(monkeypatch, range(2 * len(seeds)), thins=True)
    assert counts["_surplus_repeats"] >= len(seeds) // 4, counts


def forget_without_pruning(merged, values, in_clock):
    return {writer for writer, part in merged.parts.items() if not part.entries}


@pytest.mark.parametrize(
    ("name", "mistake", "symptom"),
    [
        ("is_reservation", lambda version: False, "an item is lost"),
        ("_forgettable", forget_without_pruning, "an item is back"),
    ],
)
def test_random_histories_detect_a_bug_in_compaction(monkeypatch, name, mistake, symptom):
    monkeypatch.setattr(compaction, name, mistake)
    with pytest.raises(AssertionError, match=symptom):
        run_histories(monkeypatch, range(200))
