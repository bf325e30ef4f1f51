"""Tests of the C code with which a client sends a single write of an exact key."""

from concurrent.futures import Future
from types import SimpleNamespace

from dynamo_ray.core.exact.content import ID_BYTES, TIME
from dynamo_ray.core.messages.encoding import to_fields
from dynamo_ray.core.messages.exact import ClientExact, ExactDone, Kind
from dynamo_ray.core.messages.messages import Code, Failure, RequestOptions
from dynamo_ray.native import module
from dynamo_ray.wire.frames import pack
from tests.native.node_paths import NOW_MS, WALL_MS, compiled

pytestmark = compiled
CALL, ID = 101, TIME.pack(WALL_MS).ljust(ID_BYTES, b"c")
WRITE = dict(key=b"k", value=b"v", kind=int(Kind.PUT), condition=7, ttl_ms=900, id=ID, settled_ms=5)


class Sent:
    """A write that was offered to a new sender. `future` is None if it needs the slow path."""

    def __init__(self, is_exact=True, again=False, row=None, **changes):
        self.row, self.frames = row or tuple((WRITE | changes).values()), []
        connection = SimpleNamespace(
            open_now=lambda: (CALL - 2, NOW_MS), send_now=lambda frame, _: self.frames.append(frame)
        )
        loop = SimpleNamespace(create_future=Future)
        self._sender = module().Sender(connection, loop, lambda: 1.0, lambda: None, lambda: None)
        self._sender.is_open = True
        options = 2.0, RequestOptions(0, False, again), False
        self.future = self._sender.submit(self.row, options, is_exact)

    def result(self, reply, kind=ExactDone.KIND):
        """Pass a reply to the sender. Return the write's result, or None if it falls back."""
        is_taken = self._sender.take_frames(pack((CALL, kind, *to_fields(reply))))
        return self.future.result(0) if is_taken else None


def test_linearizable_write_is_encoded_identically_in_c_and_python():
    for sent in (
        Sent(),
        Sent(condition=None, value=b""),
        Sent(condition=0, value=bytes(1 << 16)),
        Sent(kind=int(Kind.DELETE), value=None, condition=2**63 - 1, ttl_ms=0),
    ):
        key, value, kind, condition, ttl_ms, id_, settled_ms = sent.row
        message = ClientExact([key], [kind], [value], [condition], [ttl_ms], [id_], settled_ms)
        assert sent.frames == [pack((CALL, message.KIND, NOW_MS + 2000, *to_fields(message)))]


def test_c_extension_leaves_retried_oversized_or_invalid_writes_to_python():
    numbers = "kind", "condition", "ttl_ms", "settled_ms"
    for changes in (
        {"again": True},
        *({name: bytes((1 << 16) + 1)} for name in ("key", "value")),
        *({name: number} for name in numbers for number in (-1, 2**64)),
        {"id": ID[:-1]},
        {"is_exact": False},
        {"row": (b"ordinary key", b"value", b"", ID, 0)},
        {"row": (b"ordinary key", None)},
    ):
        sent = Sent(**changes)
        assert sent.future is None and not sent.frames, list(changes)


def test_c_extension_leaves_replies_with_a_failure_or_a_future_timestamp_to_python():
    columns = [1], [7], [b"current"], [300]
    done = ExactDone(*columns, WALL_MS)
    assert Sent().result(done) == (1, 7, b"current", 300)
    assert Sent().result(done, kind=ClientExact.KIND) is None
    assert Sent().result(ExactDone(*columns, WALL_MS + 1)) is None
    assert Sent().result(ExactDone(*columns, 0, [Failure(0, int(Code.UNKNOWN), 2, 1)])) is None
