"""OrderedReads gives only replies that Redis could give, however writes fall between its reads."""

from itertools import permutations, product
from random import Random

import pytest

from dynamo_ray.add_ons.redis.commands.strings import get
from dynamo_ray.add_ons.redis.logic.budget import ITEM_BYTES, Budget, Budgets
from dynamo_ray.add_ons.redis.logic.cell import Cell
from dynamo_ray.add_ons.redis.logic.jobs import ClusterError, Job, Step
from dynamo_ray.add_ons.redis.logic.ordered_reads import OrderedReads
from dynamo_ray.core.exact.content import ENTRY, Content
from dynamo_ray.core.settings import Limits


class Keys:
    """Keys whose states are all recorded, and the commands that read them, such as "ab" and "c"."""

    def __init__(self, commands, present="abc"):
        self.states = [{key: b"0" if key in present else None for key in "abc"}]
        self.versions = dict.fromkeys("abc", 1)
        self.commands, self.now, self.rounds, self.failing = commands, 0.0, 0, ""
        self.budget = Budget(Budgets(lambda: 0.0, lambda _: None))
        steps = [[Step(key.encode(), get, (), False) for key in one] for one in commands]
        self.reads = OrderedReads(steps, self.budget, 1.0, self.now)

    def write(self, key, deletes=False):
        self.versions[key] += 1
        self.states.append(self.states[-1] | {key: None if deletes else b"%d" % len(self.states)})

    def read(self, step):
        key = step.key.decode()
        if key in self.failing:
            return ClusterError("UNAVAILABLE")
        content = Content(self.states[-1][key], self.versions[key], done=bytes(ENTRY.size))
        job = Job([step], self.budget, None, 0.0)
        job.run(Cell.inspected(step.key, Limits(), 0, content.to_bytes(), 0))
        return job.replies[0]

    def run(self, before_read, order=list, round_s=0.1):
        while not self.reads.is_done:
            steps, results = self.reads.next_round(self.now), {}
            for step in order(steps):
                before_read()
                results[step.key] = self.read(step)
            self.now, self.rounds = self.now + round_s, self.rounds + 1
            self.reads.on_round([results[step.key] for step in steps], self.now)
        return self.reads.replies

    def has_moments_in_order(self):
        replies, at = iter(self.reads.replies), 0
        for command in self.commands:
            seen = [(key, next(replies)) for key in command]
            if isinstance(seen[0][1], ClusterError):
                break
            while any(self.states[at][key] != value for key, value in seen):
                if (at := at + 1) == len(self.states):
                    return False
        return True


@pytest.mark.extended
@pytest.mark.parametrize("commands", [["ab"], ["a", "b"], ["a", "ab"], ["ab", "a", "b"]], ids=str)
def test_every_interleaving_of_a_few_writes_leaves_each_command_a_moment(commands):
    # Before each of four reads, nothing happens, a key flips, or one flips after the other.
    for present, order, gaps in product(
        ["", "a", "ab"], [list, reversed], product(["", "a", "b", *permutations("ab")], repeat=4)
    ):
        keys, left = Keys(commands, present), iter(gaps)

        def flip(keys=keys, left=left):
            for key in next(left, ""):
                keys.write(key, deletes=keys.states[-1][key] is not None)

        assert not any(isinstance(one, ClusterError) for one in keys.run(flip, order))
        assert keys.has_moments_in_order(), (present, order, gaps)


@pytest.mark.extended
def test_random_writes_leave_each_command_a_moment_and_only_its_replies_in_memory():
    for rng in map(Random, range(1500)):
        commands = [rng.sample("abc", rng.randint(1, 3)) for _ in range(rng.randint(1, 4))]
        keys, rate = Keys(commands), rng.random() * 0.7

        def write(keys=keys, rng=rng, rate=rate):
            while rng.random() < rate:
                keys.write(rng.choice("abc"), deletes=rng.random() < 0.4)

        replies = keys.run(write, lambda steps, rng=rng: rng.sample(steps, len(steps)))
        assert keys.has_moments_in_order(), (commands, keys.states, replies)
        if not isinstance(replies[-1], ClusterError):
            assert keys.budget.held_bytes == sum(ITEM_BYTES + len(x or b"") for x in replies)


def test_keys_at_rest_take_two_rounds():
    keys = Keys(["a", "bc", "", "a"], present="ab")
    assert keys.run(lambda: None) == [b"0", b"0", None, b"0"] and keys.rounds == 2


@pytest.mark.parametrize(("commands", "hot"), [([*"abc"] * 10, "abc"), (["abc"] * 10, "b")])
def test_commands_with_one_restless_key_each_are_answered(commands, hot):
    keys = Keys(commands)
    replies = keys.run(lambda: [keys.write(key) for key in hot], round_s=0.5)
    assert all(isinstance(one, bytes) for one in replies) and keys.has_moments_in_order()


def test_command_with_two_restless_keys_ends_in_an_error_that_names_the_setting():
    keys = Keys(["c", "ab"])
    first, *rest = keys.run(lambda: [keys.write(key) for key in "ab"])
    assert first == b"0" and 1.0 < keys.now < 1.5
    assert all(str(one).startswith("OVERLOADED") and "=per_key" in str(one) for one in rest)


def test_absent_keys_prove_nothing_across_the_time_that_tombstones_last():
    assert Keys(["ab"]).run(lambda: None, round_s=30) == [b"0", b"0"]
    assert isinstance(Keys(["ab"], present="").run(lambda: None, round_s=30)[0], ClusterError)


@pytest.mark.parametrize("from_round", [0, 1])
def test_key_that_cannot_be_read_fails_only_its_own_steps(from_round):
    keys = Keys(["a", "b", "bc"])
    replies = keys.run(lambda: setattr(keys, "failing", "b" * (keys.rounds >= from_round)))
    assert [isinstance(one, ClusterError) for one in replies] == [False, True, True, False]
