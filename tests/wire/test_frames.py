"""Tests that frames decode the same however the stream is split, and that bad data is refused."""

import contextlib
import struct
import time
import tracemalloc
import zlib
from itertools import pairwise

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.wire import frames
from dynamo_ray.wire.errors import FrameError, FrameFault
from dynamo_ray.wire.frames import (
    HEADER_BYTES,
    PREAUTH_FRAME_BYTES,
    PREAUTH_LIST_ITEMS,
    FrameReader,
    pack,
)

scalars = st.one_of(
    st.binary(max_size=300),
    st.text(max_size=20),
    st.integers(-(2**63), 2**64 - 1),
    st.none(),
    st.booleans(),
)
fields = st.lists(st.one_of(scalars, st.lists(scalars, max_size=5)), max_size=6)
messages = st.builds(
    lambda call, kind, rest: [call, kind, *rest], st.integers(0, 2**63), st.integers(0, 255), fields
)


def framed(payload: bytes, magic: bytes = b"DR", version: int = 1, flags: int = 0) -> bytes:
    """Build a frame from the documented format, without using the code under test."""
    return (
        struct.pack(">2sBBII", magic, version, flags, len(payload), zlib.crc32(payload)) + payload
    )


def pieces(stream: bytes, cuts: list[int]) -> list[bytes]:
    edges = [0, *sorted(cut % (len(stream) + 1) for cut in cuts), len(stream)]
    return [stream[a:b] for a, b in pairwise(edges)]


def test_packed_frame_matches_the_documented_format() -> None:
    assert pack([1, 7, b"v", "t", None, True, [2]]) == framed(
        b"\x97\x01\x07\xc4\x01v\xa1t\xc0\xc3\x91\x02"
    )


def test_bytes_stay_bytes_and_text_stays_text() -> None:
    assert FrameReader().feed(pack((3, 1, b"\xff\x00", "é", (b"a", 2)))) == [
        [3, 1, b"\xff\x00", "é", [b"a", 2]]
    ]


@pytest.mark.extended
@given(st.lists(messages, max_size=6), st.lists(st.integers(0, 10**6), max_size=12))
def test_any_split_of_the_stream_gives_the_same_messages(
    sent: list[list[object]], cuts: list[int]
) -> None:
    reader = FrameReader()
    received = [
        message
        for piece in pieces(b"".join(map(pack, sent)), cuts)
        for message in reader.feed(piece)
    ]
    assert received == sent
    assert reader.rest() == b""


def test_frames_are_decoded_if_they_arrive_byte_by_byte() -> None:
    sent = [[n, 1, b"x" * n] for n in range(40)]
    reader = FrameReader()
    assert [m for byte in b"".join(map(pack, sent)) for m in reader.feed(bytes([byte]))] == sent


@given(st.binary(max_size=200), st.lists(st.integers(0, 200), max_size=4))
def test_garbage_is_refused_and_never_crashes(garbage: bytes, cuts: list[int]) -> None:
    reader = FrameReader(4096)
    try:
        received = [m for piece in pieces(garbage, cuts) for m in reader.feed(piece)]
    except FrameError:
        with pytest.raises(FrameError):
            reader.feed(b"")
    else:
        assert received == []


@given(st.binary(max_size=200))
def test_random_payload_is_refused_or_decodes_to_a_well_formed_message(payload: bytes) -> None:
    received: list[list[object]] = []
    with contextlib.suppress(FrameError):
        received = FrameReader(4096, 16).feed(framed(payload))
    assert all(isinstance(m, list) and m[0] >= 0 and m[1] >= 0 for m in received)


def test_every_flipped_bit_is_refused() -> None:
    """Flip each bit of a frame, and follow it with enough data to satisfy a corrupted length."""
    before, middle, after = (
        pack([1, 2, b"before"]),
        pack([2, 3, b"0123456789"]),
        pack([3, 4, b"x" * 90]),
    )
    for bit in range(8 * len(middle)):
        flipped = bytearray(middle)
        flipped[bit // 8] ^= 1 << bit % 8
        reader = FrameReader(4096)
        assert reader.feed(before) == [[1, 2, b"before"]]
        with pytest.raises(FrameError):
            for piece in (bytes(flipped), *[after] * 80):
                assert reader.feed(piece) == []


@pytest.mark.parametrize(
    "stream, fault",
    [
        (framed(b"\x92\x01\x02", magic=b"GE"), FrameFault.BAD_MAGIC),
        (b"GET / HTTP/1.1\r\n\r\n", FrameFault.BAD_MAGIC),
        (framed(b"\x92\x01\x02", version=2), FrameFault.BAD_VERSION),
        (framed(b"\x92\x01\x02", flags=1), FrameFault.BAD_FLAGS),
        (framed(b"\x92\x01\x02")[:-1] + b"\x03", FrameFault.BAD_CHECKSUM),
        (framed(msgpack.packb(b"x" * 101)), FrameFault.TOO_LONG),
    ],
)
def test_frame_error_names_the_fault(stream: bytes, fault: FrameFault) -> None:
    with pytest.raises(FrameError) as caught:
        FrameReader(100).feed(stream)
    assert caught.value.fault is fault


@pytest.mark.parametrize(
    "payload",
    [
        b"",
        b"\x01",  # not an array
        b"\x90",
        b"\x91\x01",  # no kind
        b"\x92\xff\x01",  # a negative call id
        b"\x92\xc3\x01",  # True as the call id
        b"\x92\x01\xa1k",  # text as the kind
        b"\x92\x01\x02\x03",  # data after the array
        b"\x93\x01\x02\x80",  # an empty map
        b"\x93\x01\x02\x81\x01\x01",  # a map
        b"\x93\x01\x02\x91\x80",  # a map in a list
        b"\x93\x01\x02\xd4\x05\x00",  # an extension
        b"\x93\x01\x02\xc7\x00\x05",  # an empty extension
        b"\x93\x01\x02\xd6\xff\x00\x00\x00\x00",  # a timestamp
        b"\x93\x01\x02\xa2\xff\xff",  # invalid UTF-8
        b"\x93\x01\x02\xc1",  # a byte that msgpack never uses
        b"\x93\x01\x02\xdd\xff\xff\xff\xff",  # a list that claims four billion items
        b"\x93\x01\x02\xc6\xff\xff\xff\xff",  # a byte string that claims four gigabytes
        b"\x91" * 1500 + b"\x01",  # too deep
    ],
)
def test_payload_that_is_not_a_message_is_refused(payload: bytes) -> None:
    with pytest.raises(FrameError) as caught:
        FrameReader().feed(framed(payload))
    assert caught.value.fault is FrameFault.NOT_A_MESSAGE


def test_pickled_bytes_are_not_unpickled() -> None:
    bomb = b"cos\nsystem\n(S'touch /nonexistent/canary'\ntR."
    assert FrameReader().feed(pack([1, 1, bomb])) == [[1, 1, bomb]]


def test_oversized_frame_is_refused_as_soon_as_its_header_arrives() -> None:
    header = struct.pack(">2sBBII", b"DR", 1, 0, 101, 0)
    reader = FrameReader(100)
    assert reader.feed(header[:11]) == []
    with pytest.raises(FrameError) as caught:
        reader.feed(header[11:])
    assert caught.value.fault is FrameFault.TOO_LONG


def test_frame_reader_refuses_all_data_after_an_error() -> None:
    reader = FrameReader()
    with pytest.raises(FrameError):
        reader.feed(b"x" * 12)
    with pytest.raises(FrameError):
        reader.feed(pack([1, 1]))


def nested(levels: int, claim: int, size: int) -> bytes:
    bomb = (b"\xdc" + struct.pack(">H", claim)) * levels
    return framed(bomb + b"\xc0" * (size - len(bomb)))


@pytest.mark.parametrize(
    "stream",
    [
        nested(1000, 4000, PREAUTH_FRAME_BYTES),
        nested(1000, 16, PREAUTH_FRAME_BYTES),
        b"".join(pack([n, 1, b"x" * 4000]) for n in range(3)),
        struct.pack(">2sBBII", b"DR", 1, 0, 4096, 0) + b"x" * 4095,
        struct.pack(">2sBBII", b"DR", 1, 0, 2**32 - 1, 0) + b"x" * 100_000,
    ],
    ids=[
        "nested lists",
        "nested lists within the bound",
        "frames",
        "unfinished frame",
        "a lying length",
    ],
)
def test_unauthenticated_sender_cannot_cause_high_memory_use(stream: bytes) -> None:
    """Feed each stream at once and in small chunks. Frames of one chunk may be decoded together."""
    for step in (len(stream), 100):
        tracemalloc.start()
        try:
            reader = FrameReader(PREAUTH_FRAME_BYTES, PREAUTH_LIST_ITEMS)
            for start in range(0, len(stream), step):
                reader.feed(stream[start : start + step])
        except FrameError:
            pass
        finally:
            peak = tracemalloc.get_traced_memory()[1]
            tracemalloc.stop()
        assert peak < 64 * PREAUTH_FRAME_BYTES + len(stream)


WORK_S = 4  # limit in CPU seconds, so other load does not count; correct code needs a tenth of it


@pytest.mark.extended
def test_large_frame_in_small_chunks_is_read_in_linear_time() -> None:
    """Read 16 MiB in 1 KiB chunks. Copying the buffer for each chunk would move 128 GiB."""
    frame = pack([1, 1, b"x" * (16 << 20)])
    reader, received = FrameReader(), []
    began = time.process_time()
    for start in range(0, len(frame), 1024):
        received += reader.feed(frame[start : start + 1024])
    assert time.process_time() - began < WORK_S
    assert len(received) == 1 and len(received[0][2]) == 16 << 20


@pytest.mark.extended
def test_many_small_frames_in_one_chunk_are_read_in_linear_time() -> None:
    """Read 200,000 frames (3.4 MB). Copying the remainder after each frame would move 340 GB."""
    stream = pack([1, 1, 1]) * 200_000
    reader = FrameReader()
    reader.feed(stream[:5])
    began = time.process_time()
    assert len(reader.feed(stream[5:])) == 200_000
    assert time.process_time() - began < WORK_S


def test_reader_limited_to_one_frame_leaves_the_rest_unread() -> None:
    long = pack([2, 2, b"x" * 5000])
    reader = FrameReader(100)
    assert reader.feed(pack([1, 1]) + long, most=1) == [[1, 1]]
    assert reader.rest() == long
    assert reader.feed(b"") == []


def test_msgpack_packer_is_not_reused_after_a_large_message(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(frames, "packed", lambda fields: None)
    before = frames._packer
    pack([1, 1, b"x" * 100])
    assert frames._packer is before
    pack([1, 1, b"x" * (2 << 20)])
    assert frames._packer is not before


def test_failed_packing_does_not_affect_the_next_frame() -> None:
    with pytest.raises(TypeError):
        pack([1, 1, b"x" * 50, object()])
    assert FrameReader().feed(pack([1, 1])) == [[1, 1]]


def test_the_longest_frame_passes_and_one_byte_more_does_not() -> None:
    frame = pack([1, 1, b"x" * 1000])
    assert len(FrameReader(len(frame) - HEADER_BYTES).feed(frame)) == 1
    with pytest.raises(FrameError):
        FrameReader(len(frame) - HEADER_BYTES - 1).feed(frame)
