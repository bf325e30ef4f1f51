"""Scripted races of a healing owner, n2. Each safety story must fail without its rule."""

import pytest

from dynamo_ray.core.exact import bulk_rules
from dynamo_ray.core.exact.ballots import encode_register, make_ballot
from dynamo_ray.core.exact.content import Content, decode_content
from dynamo_ray.core.exact.owner import ExactOwner
from dynamo_ray.core.exact_repair import learner
from dynamo_ray.core.exact_repair.learner import Learner
from dynamo_ray.core.exact_repair.steps import Ask, RepairError
from dynamo_ray.core.messages.effects import Reply
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.paxos import Accept, Forget, Vote
from tests.core.exact.breaks import rewrite
from tests.core.exact.world import founded

IDS, PLACE = bytes(36), (0, b"k")


def ballot(number):
    return make_ballot(IDS, number, b"proposer")


class Owners:
    def __init__(self):
        known = founded(3, 0, 1, 10_000)
        self.nodes, self.now_ms = list(known.ring.owners(0)), 100_000
        self.owners = [ExactOwner(one, known.config.settings, known, [{}]) for one in self.nodes]
        for owner in self.owners:
            owner.begin(known, is_new=True)
        self.acceptor = self.owners[2].acceptor
        self.learner = Learner(self.nodes[2], self.owners[2], lambda: self.now_ms)

    def ask(self, number, request):
        owner = self.owners[number]
        out = owner.on_request(None, request, 0, self.now_ms)
        out += owner.on_synced(owner.registers._position)
        return next(one.message for one in out if isinstance(one, Reply))

    def vote(self, numbers, counter, content=None, key=b"k"):
        sent = content and content.to_bytes()
        request = Vote([key], [0], [IDS], [ballot(counter)], [sent], [b""], [b""])
        return all([self.ask(number, request).done[0] for number in numbers])

    def repair(self, counter, up=(0, 1, 2), meanwhile=(), keys=(b"k",)):
        """Heal n2. The next function of `meanwhile` runs before each step's replies arrive."""
        steps = self.learner.repair(self.nodes, {(0, key): ballot(counter) for key in keys})
        replies, events = None, iter(meanwhile)
        for _ in range(50):
            try:
                step, replies = steps.send(replies), {}
            except StopIteration:
                return
            if isinstance(step, Ask):
                asked = [one for one in up if self.nodes[one] in step.nodes]
                replies = {self.nodes[one]: self.ask(one, step.request) for one in asked}
                next(events, int)()
        pytest.fail("healing does not end")

    def value(self, number=2):
        return decode_content(self.owners[number].acceptor.register(*PLACE).content).value


def late_reply_revives_no_removed_key():
    owners = Owners()
    owners.vote([0, 1], 1, Content(b"v", 1))

    def remove():
        owners.vote([0, 1, 2], 2, Content(None, 2))
        for number in range(3):
            owners.ask(number, Forget([b"k"], [0], [ballot(2)]))

    owners.repair(1, meanwhile=[remove])
    return owners.value() is None


def late_write_on_a_healed_copy_revives_no_removed_key():
    owners = Owners()
    owners.vote([0, 1, 2], 1, Content(b"v", 1))
    owners.vote([0, 1], 2, Content(None, 2))
    # n2 begins a write on its outdated copy, under a conditional ballot. Its message is delayed.
    owners.vote([2], 5)
    following, content = ballot(6)[len(IDS) :], Content(b"v, changed", 2).to_bytes()
    late = Accept(following, [b"k"], [0], [ballot(5)], [content], [ballot(1)])
    owners.repair(2)
    for number in range(3):
        owners.ask(number, Forget([b"k"], [0], [ballot(2)]))
    owners.ask(0, late)
    return owners.value(0) is None


def value_of_a_minority_gets_no_majority_below_a_promise():
    owners = Owners()
    owners.vote([0], 1, Content(b"v", 1))
    owners.vote([1, 2], 5)
    owners.repair(1)
    # A get now returns the value, so the proposer that found the key absent must fail.
    return owners.value() == b"v" and not owners.vote([1, 2], 5, Content(b"other", 1))


def promise_is_kept():
    owners = Owners()
    owners.vote([0, 1], 1, Content(b"v", 1))
    owners.vote([2], 5)
    owners.repair(1)
    return owners.value() == b"v" and not owners.vote([2], 4, Content(b"other", 2))


def lease_keeps_its_age():
    ages = []
    for up in (0, 1, 2), (1, 2):
        owners, lease = Owners(), Content(b"v", 1, 9000, b"i" * 16)
        owners.vote([0, 1], 1, lease)
        owners.now_ms += 4000
        owners.repair(1, up)
        ages.append(owners.acceptor.age_ms(*PLACE, lease.to_bytes(), owners.now_ms))
    return ages == [3999, 3999]


@pytest.mark.parametrize(
    "story, target, name, broken",
    [
        (late_reply_revives_no_removed_key, Learner, "_is_unchanged", lambda *_: True),
        (value_of_a_minority_gets_no_majority_below_a_promise, Learner, "_is_chosen", lambda *_: 1),
        (promise_is_kept, learner, "encode_register", lambda _, b, c: encode_register(b, b, c)),
        (lease_keeps_its_age, Learner, "_time", lambda *_: None),
    ],
)
def test_healing_is_safe_only_with_each_of_its_rules(monkeypatch, story, target, name, broken):
    assert story()
    monkeypatch.setattr(target, name, broken)
    assert not story()


def test_late_write_on_a_copy_that_was_healed_since_revives_no_removed_key(monkeypatch):
    assert late_write_on_a_healed_copy_revives_no_removed_key()
    rewrite(bulk_rules._may_accept, "base >= meta.watermark.promised", "True", monkeypatch)
    assert not late_write_on_a_healed_copy_revives_no_removed_key()


def test_late_reply_does_not_replace_a_newer_vote():
    owners = Owners()
    owners.vote([0, 1], 1, Content(b"v", 1))
    owners.repair(1, meanwhile=[lambda: owners.vote([1, 2], 2, Content(b"newer", 2))])
    assert owners.value() == b"newer"


def test_value_is_not_proposed_again_without_the_promises_of_a_majority():
    owners = Owners()
    owners.vote([0], 1, Content(b"v", 1))
    with pytest.raises(RepairError):
        owners.repair(1, meanwhile=[int, lambda: owners.vote([0, 1], 99)])
    assert not owners.acceptor.register(*PLACE).accepted


def test_key_does_not_count_as_healed_while_the_owner_that_has_it_is_silent():
    owners = Owners()
    owners.vote([0], 1, Content(b"v", 1))
    with pytest.raises(RepairError):
        owners.repair(1, up=(1, 2))


def test_nothing_is_stored_once_a_transfer_has_closed_the_partition():
    owners = Owners()
    owners.vote([0, 1], 1, Content(b"v", 1))
    with pytest.raises(RepairError):
        owners.repair(1, meanwhile=[lambda: setattr(owners.acceptor, "closed", frozenset({0}))])
    assert owners.value() is None


def test_block_is_split_if_its_values_do_not_fit_into_a_reply():
    owners, keys, too_long = Owners(), (b"a", b"b", b"c"), Refused(Code.TOO_LONG, "")
    ask = owners.ask
    owners.ask = lambda number, request: too_long if request.keys[1:] else ask(number, request)
    for key in keys:
        owners.vote([0, 1], 1, Content(b"v", 1), key)
    owners.repair(1, keys=keys)
    assert owners.learner.healed == 3 and not owners.acceptor.registers.pending
