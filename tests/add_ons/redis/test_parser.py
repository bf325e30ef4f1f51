"""The parser of commands: its results, and its time and memory on endless or damaged input."""

import random
import tracemalloc

import pytest

from dynamo_ray.add_ons.redis import parser as parsers
from dynamo_ray.add_ons.redis.parser import TOO_LARGE, Parser, ProtocolError, split_words
from tests.add_ons.redis.harness import request

KIB = 1024
LIMIT = 256 * KIB


def drain(parser, is_authenticated=True):
    while (words := parser.next_command(is_authenticated)) is not None:
        if words:
            yield "too large" if words is TOO_LARGE else words


def parse(chunks, is_authenticated=True, limit=LIMIT, drains=lambda: True):
    """Return the commands in the chunks, followed by the text of the error, if there is one."""
    parser, found = Parser(limit), []
    try:
        for chunk in chunks:
            parser.feed(chunk)
            if drains():
                found.extend(drain(parser, is_authenticated))
        found.extend(drain(parser, is_authenticated))
    except ProtocolError as error:
        found.append(str(error))
    return found


def cut(data, rng):
    at, most = 0, rng.choice([1, 3, 20, 500])
    while at < len(data):
        size = rng.randint(1, most)
        yield data[at : at + size]
        at += size


def random_commands(rng):
    """Return a stream of commands, and what a parser with a limit of 600 bytes must find in it."""
    data, expected = b"", []
    for _ in range(rng.randint(1, 12)):
        kind = rng.random()
        if kind < 0.1:
            data += rng.choice([b"\r\n", b"\n", b" \r\n", b"*0\r\n", b"*-1\r\n"])
        elif kind < 0.25:
            data += b"set \"a\\x00 b\" 'c'" + rng.choice([b"\n", b"\r\n"])
            expected.append([b"set", b"a\0 b", b"c"])
        else:
            sizes = [rng.choice([0, 1, 2, 9, 40]) for _ in range(rng.randint(1, 5))]
            if kind < 0.35:
                sizes.insert(rng.randint(0, len(sizes)), 700)
            words = [bytes(rng.choices(b"\r\n$*1a\0", k=size)) for size in sizes]
            data += request(*words)
            expected.append("too large" if 700 in sizes else words)
    return data, expected


@pytest.mark.extended
@pytest.mark.parametrize("slice_bytes", [7, parsers.SLICE_BYTES])
def test_parsed_commands_are_the_same_however_the_input_is_split(monkeypatch, slice_bytes):
    monkeypatch.setattr(parsers, "SLICE_BYTES", slice_bytes)
    rng = random.Random(1)
    for _ in range(150):
        data, expected = random_commands(rng)
        assert parse([data], limit=600) == expected
        assert parse(cut(data, rng), limit=600) == expected
        assert parse(cut(data, rng), limit=600, drains=lambda: rng.random() < 0.1) == expected


@pytest.mark.parametrize("is_authenticated", [True, False])
def test_corrupt_input_gives_the_same_commands_and_error_however_it_is_split(is_authenticated):
    rng, errors = random.Random(2), set()
    for _ in range(300):
        data = bytearray(random_commands(rng)[0])
        for _ in range(rng.randint(1, 3)):
            at = rng.randrange(len(data) + 1)
            data[at : at + rng.randint(0, 3)] = rng.choices(b'\r\n$*-09"x', k=rng.randint(0, 3))
        whole = parse([bytes(data)], is_authenticated, 600)
        assert parse(cut(bytes(data), rng), is_authenticated, 600) == whole
        errors.update(one[:12] for one in whole if isinstance(one, str))
    assert len(errors) >= 6


@pytest.mark.parametrize(
    ("data", "is_authenticated", "error"),
    [
        (b"*x\r\n", True, "invalid multibulk length"),
        (b"*2147483648\r\n", True, "invalid multibulk length"),
        (b"*1\r\n+a\r\n", True, "expected '$', got '+'"),
        (b"*1\r\n$-1\r\n", True, "invalid bulk length"),
        (b"*1\r\n$1_0\r\n", True, "invalid bulk length"),
        (b"*1\r\n$536870913\r\n", True, "invalid bulk length"),
        (b"*1\r\n$1\r\nab\r\n", True, "a bulk string is longer than its length says"),
        (b'get "a\r\n', True, "unbalanced quotes in request"),
        (b'get "a"b\r\n', True, "unbalanced quotes in request"),
        (b"*" + b"1" * 32, True, "too big mbulk count string"),
        (b"*1\r\n$" + b"1" * 32, True, "too big bulk count string"),
        (b"a" * 64 * KIB, True, "too big inline request"),
        (b"a" * 16 * KIB, False, "too big inline request"),
        (b"*11\r\n", False, "unauthenticated multibulk length"),
        (b"*1\r\n$16385\r\n", False, "unauthenticated bulk length"),
        (request(b"x" * 9000, b"x" * 9000), False, "unauthenticated bulk length"),
        (b"\x16", False, "this port does not use TLS; connect with redis://"),
    ],
    ids=lambda one: repr(one)[:24],
)
def test_malformed_input_gives_its_protocol_error(data, is_authenticated, error):
    assert parse([b"ping\r\n" + data], is_authenticated) == [[b"ping"], error]


def test_quotes_in_inline_commands_are_parsed():
    bare = b" a\t\x0b\x0c b\\n\x1c\x85\r"
    assert [*split_words(bare), b""] == split_words(bare + b' ""') == [b"a", b"b\\n\x1c\x85", b""]
    assert split_words(b' a  "\\n\\x41\\"" \'it\\\'s\' "" ') == [b"a", b'\nA"', b"it's", b""]


ENDLESS = {
    "array of empty words": (b"*2147483647\r\n", b"$0\r\n\r\n" * 100, 60),
    "array of values": (b"*2147483647\r\n", b"$8000\r\n" + b"x" * 8000 + b"\r\n", 2000),
    "bulk": (b"*1\r\n$536870912\r\n", b"x" * 8000, 2000),
    "empty arrays": (b"", b"*0\r\n" * 100, 60),
}


@pytest.mark.parametrize(("start", "chunk", "count"), ENDLESS.values(), ids=ENDLESS)
def test_endless_input_takes_bounded_memory(start, chunk, count):
    parser = Parser(LIMIT // 4)
    parser.feed(start)
    tracemalloc.start()
    try:
        for _ in range(count):
            parser.feed(chunk)
            assert not list(drain(parser))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < LIMIT // 2
    assert parser.held_bytes == 0


def test_100_mb_value_is_rejected_as_too_large_and_the_next_command_is_still_parsed():
    chunks = [b"*3\r\n$3\r\nset\r\n$100000000\r\n", *[b"x" * 100_000] * 1000, b"\r\n$1\r\nk\r\n"]
    assert parse([*chunks, request("ping")]) == ["too large", [b"ping"]]


@pytest.mark.parametrize(
    "data",
    [request(b"x" * 2_000_000), request(*[b"x" * 100] * 10_000), request("ping") * 20_000],
    ids=["one word", "many words", "many commands"],
)
@pytest.mark.parametrize("is_backlog", [False, True])
def test_input_is_copied_a_bounded_number_of_times(monkeypatch, data, is_backlog):
    copied, take_slice = [], Parser._take_slice

    def counting(parser):
        take_slice(parser)
        copied.append(len(parser._data))

    monkeypatch.setattr(Parser, "_take_slice", counting)
    chunks = [data[at : at + 1000] for at in range(0, len(data), 1000)]
    assert parse(chunks, limit=4_000_000, drains=lambda: not is_backlog)[-1][-1] in data
    assert 0 < sum(copied) < 2 * len(data)


@pytest.mark.parametrize("piece", [b"\n", b"*0\r\n", b"$0\r\n\r\n"])
def test_parser_consumes_a_bounded_number_of_buffered_bytes_per_call(piece):
    parser = Parser(LIMIT)
    parser.feed(b"*2147483647\r\n" if piece.startswith(b"$") else b"\n")
    parser.feed(piece * 1_000_000)
    for _ in range(3):
        before = parser.unparsed_bytes
        assert parser.next_command(True) == []
        assert 0 < before - parser.unparsed_bytes < 2 * parsers.SLICE_BYTES


def test_a_waiting_parser_keeps_only_the_incomplete_command():
    parser = Parser(LIMIT)
    parser.feed(request("ping") * 1000 + b"*1")
    assert len(list(drain(parser))) == 1000
    assert parser.held_bytes == 2
