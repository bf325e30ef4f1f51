"""Tests of the pace at which a stand-in delivers a backlog of hints."""

import pytest

from dynamo_ray.core.messages.messages import Merge
from dynamo_ray.core.replica.hints import KEYS_PER_DELIVERY
from tests.core.transfers import ALONE, A, B, World, keys

HINTED = keys(6 * KEYS_PER_DELIVERY)


def with_backlog(has_clients=False):
    world = World(ALONE, {})
    world.ask(B, Merge([*HINTED], [0] * len(HINTED), [*HINTED.values()], A))
    world.nodes[B].background.is_quiet = not has_clients
    return world


def test_backlog_does_not_wait_for_ticks():
    world = with_backlog()
    world.tick(B)
    world.tick(B)
    assert world.disks[A] == [HINTED] and not world.held(B)


def test_node_with_clients_sends_smaller_blocks_and_leaves_the_last_ones_to_later_ticks():
    world, sizes = with_backlog(has_clients=True), []
    world.on_sent = lambda message: sizes.append(len(getattr(message, "states", ())))
    world.tick(B)
    assert 0 < max(sizes) < KEYS_PER_DELIVERY < len(world.held(B)) < len(HINTED) / 2


@pytest.mark.extended
def test_backlog_obeys_the_rate_limit_but_never_stops():
    world = with_backlog()
    world.nodes[B].on_rate_limits(1, 1)
    world.tick(B)
    assert len(world.held(A)) == 2 * KEYS_PER_DELIVERY
    world.run(4)
    assert world.held(A) == HINTED


def test_backlog_pauses_after_a_disconnection():
    """The stand-in may have been removed meanwhile (rule joint-removal)."""
    world = with_backlog()
    world.on_sent = lambda message: world.nodes[B].background.contact.on_interrupted([A])
    world.tick(B)
    assert len(world.held(A)) == KEYS_PER_DELIVERY
