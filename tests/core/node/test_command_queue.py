"""Tests of how the requests of backups, restores and scans give way to clients."""

import pytest

from dynamo_ray.core.messages.messages import Fetch
from dynamo_ray.core.messages.repair import RestoreFetch, RestoreMerge
from dynamo_ray.core.node.command_queue import MAX_DELAY_S, MAX_SORTING_S, MAX_WAITING, CommandQueue
from dynamo_ray.core.pace import IdleTime
from dynamo_ray.core.replica.key_index import KeyIndex
from dynamo_ray.native import new_map
from tests.core.node.nodes import HELD, NOW, WALL, ask, node
from tests.core.replica.replicas import OWNED
from tests.core.replica.test_key_index import native


def test_pause_follows_the_spare_time_but_lets_no_request_time_out():
    queue = CommandQueue(KeyIndex([{}]), idle_time := IdleTime())
    assert queue.pause_s(0, 0.01) == 0
    idle_time.share = 0.5
    assert queue.pause_s(0, 0.01) == pytest.approx(0.03)
    assert queue.pause_s(0, 9) == MAX_DELAY_S
    queue.add("request", None, 0)
    assert queue.pause_s(0, MAX_DELAY_S) == 0


def test_requests_are_served_in_order_and_only_so_many_wait():
    queue, requests = CommandQueue(KeyIndex([{}]), IdleTime()), range(MAX_WAITING + 2)
    assert [queue.add(one, 0, 0) for one in requests] == [None] * MAX_WAITING + [0, 1]
    assert [queue.step(0) for _ in range(len(queue))] == list(requests[2:])


@native
def test_large_partition_is_sorted_in_steps_while_its_keys_change():
    table = new_map()
    table.update({b"%d" % (i * 7919 % 100_003): b"" for i in range(80_000)})
    queue = CommandQueue(index := KeyIndex([table]), IdleTime())
    queue.add("overdue", 0, -MAX_SORTING_S)
    queue.add("page", 0, 0)
    assert queue.step(0) == "overdue"
    for steps in range(100):
        if queue.step(0):
            break
        table[b"new %d" % steps] = table.pop(next(iter(table)))
    assert steps > 5 and not queue
    assert index.keys_after(0, b"", 100_000) == sorted(table)


def test_requests_of_a_restore_do_not_count_as_those_of_clients():
    at, columns = node(), ([b"k"], [OWNED])
    for message in (
        RestoreFetch(*columns),
        RestoreMerge(*columns, [HELD], b"", True),
        Fetch(*columns),
    ):
        ask(at, message, epoch=at._ring.epoch_of(OWNED))
        at.on_tick(NOW, WALL, frozenset())
        assert at.background.was_quiet == (type(message) is not Fetch)
