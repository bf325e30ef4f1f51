"""Tests of a blocking `update`, which runs in its caller's thread."""

import sys
from itertools import count

import pytest

from dynamo_ray.core.messages.messages import ClientGet, Code, Failure, GetDone, PutDone
from dynamo_ray.core.versions.clock import Clock, Dot
from dynamo_ray.core.versions.expiry import absolute_ttl
from dynamo_ray.core.versions.version import Kind, State, Version, clock_of, encode
from dynamo_ray.errors import OperationTimeoutError
from dynamo_ray.native import module
from tests.client.blocking.scripted import blocked_loop, setup  # noqa: F401
from tests.client.transport.scripted import PUT_DONE

# ruff: noqa: F811
pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(module() is None, reason="the fast path is not built"),
]

WRITER, EXPIRY_MS = bytes(30), 2**41
HELD = encode(
    State(
        Clock({WRITER: 1}, frozenset()),
        (Version(Dot(WRITER, 1), Kind.VALUE, 1, EXPIRY_MS, bytes(16), b"old"),),
    )
)


def answer(setup, put_reply=lambda: PUT_DONE):
    found = GetDone([HELD], [b"seal"], False)
    setup.coordinator.answer = lambda asked: found if isinstance(asked, ClientGet) else put_reply()


def test_blocking_update_bypasses_the_event_loop_and_preserves_quorums_context_and_ttl(setup):
    answer(setup)
    with blocked_loop(setup):
        client = setup.client.with_options(r=3, w=1)
        assert client.update("key", lambda value: value + b", new").context == b"context"
    get, put = setup.coordinator.asked
    assert (get.options.quorum, put.options.quorum) == (3, 1)
    assert (put.values, put.contexts) == ([b"old, new"], [b"seal" + clock_of(HELD)])
    assert put.ttls_ms == [absolute_ttl(EXPIRY_MS)]


def test_update_retries_a_timed_out_put_with_the_same_id_then_raises_maybe_applied(setup):
    codes = iter([Code.UNKNOWN])
    answer(setup, lambda: PutDone([None], [Failure(0, next(codes, Code.TOO_MANY_SIBLINGS), 2, 1)]))
    with pytest.raises(OperationTimeoutError) as raised:
        setup.client.update("key", lambda _: b"new")
    assert raised.value.maybe_applied
    _, first, *retries = setup.coordinator.asked
    assert len(retries) > 1
    assert all(one.put_ids == first.put_ids and one.options.again for one in retries)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_interrupted_update_always_releases_its_per_key_lock(setup):
    answer(setup)
    holders = setup.inner.client._shared.turns._holders

    def change(value):
        sys.settrace(None)
        return value

    def interrupt(frame, event, _):
        is_ours = frame.f_globals.get("__name__", "").startswith("dynamo_ray.")
        if event == "line" and is_ours and holders and next(lines) == at:
            raise KeyboardInterrupt
        return interrupt

    before = sys.gettrace()
    for at in range(1000):
        lines = count()
        sys.settrace(interrupt)
        try:
            setup.client.update("key", change)
            break
        except KeyboardInterrupt:
            assert not holders, at
        finally:
            sys.settrace(before)
    assert 10 < at < 999
