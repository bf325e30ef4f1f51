"""Splits a client's byte stream into commands, in linear time and bounded memory."""

import re
from dataclasses import dataclass, field

from dynamo_ray.add_ons.redis.commands.arguments import WORD_OVERHEAD
from dynamo_ray.wire.tls.encryption import TLS_BYTE

MAX_LINE_BYTES = 64 * 1024  # of an inline command
MAX_HEADER_BYTES = 32
SLICE_BYTES = 64 * 1024  # how much of its backlog the parser searches in one call
MAX_BULK_BYTES = 512 * 1024 * 1024  # as in Redis; a longer length means a damaged stream
MAX_WORDS = 2**31 - 1
MAX_WORDS_BEFORE_AUTH, MAX_BYTES_BEFORE_AUTH = 10, 16 * 1024
SHORT_BYTES = 4096
ARRAY, BULK = b"*$"
TOO_LARGE: list[bytes] = [b""]
"""Returned in place of a command that exceeded the limit, and was skipped."""

BULK_HEADERS = [b"$%d" % length for length in range(SHORT_BYTES)]
_WORD = re.compile(rb"""([^\s"']*+)(?:"((?:\\.|[^"\\])*+)"|'((?:\\'|[^'])*+)')?(?:\s+|\Z)""", re.S)
_ESCAPE = re.compile(rb"\\(x[0-9a-fA-F]{2}|.)", re.S)
_ESCAPED = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


class ProtocolError(Exception):
    """Raised for input after which the start of the next command cannot be found."""


@dataclass(slots=True, eq=False, repr=False)
class Parser:
    """An incremental parser of RESP arrays and inline commands."""

    _max_bytes: int  # of one command
    _data: bytes = b""
    _at: int = 0
    # Later input is appended to `_data` only once that gives `_wanted` unparsed bytes.
    _more: bytearray = field(default_factory=bytearray)
    _wanted: int = 0
    _words: list[bytes] = field(default_factory=list)  # of the incomplete command
    _left: int = 0  # the number of its missing words
    command_bytes: int = 0
    """The size in bytes of the command being parsed, or else of the last one."""
    _skip: int = 0  # the remaining bytes of a word of a command that is too large

    @property
    def unparsed_bytes(self) -> int:
        return len(self._data) - self._at + len(self._more)

    @property
    def held_bytes(self) -> int:
        """The bytes that the parser holds, including the arguments of an incomplete command."""
        return len(self._data) + len(self._more) + (self.command_bytes if self._words else 0)

    @property
    def is_between_commands(self) -> bool:
        return not self._left

    def unread(self, commands: bytes) -> None:
        """Prepend `commands` to the input buffer. Call only before any of the buffer is parsed."""
        self._data = commands + self._data

    def feed(self, chunk: bytes) -> None:
        if self._data or self._more:
            self._more += chunk
        else:
            self._data = chunk

    def next_command(self, is_authenticated: bool) -> list[bytes] | None:
        """Return the next command, or None if more input is needed. Raises ProtocolError.

        Each call parses a limited amount. A result of [] means: no command yet, but call again.
        """
        words = self._parse(is_authenticated) if self._data else None
        if words is None and self._more and self.unparsed_bytes >= self._wanted:
            self._take_slice()
            words = self._parse(is_authenticated)
            if words is None and self._more:
                words = []
        if self._at == len(self._data):
            self._data, self._at, self._wanted = b"", 0, 0
        elif words is None and self._at:  # free the parsed part during the wait
            self._data, self._at = self._data[self._at :], 0
        return words

    def _take_slice(self) -> None:
        rest = self._data[self._at :]
        count = max(SLICE_BYTES, self._wanted - len(rest))
        self._data, self._at = rest + memoryview(self._more)[:count], 0
        del self._more[:count]

    def _parse(self, is_authenticated: bool) -> list[bytes] | None:
        """Resume parsing. Return the command's words ([] if empty), or None if input is missing."""
        data, at, left, words = self._data, self._at, self._left, self._words
        size = self.command_bytes
        if not left:
            if data[at] != ARRAY:
                return self._parse_inline(is_authenticated)
            end = data.find(b"\r\n", at, at + MAX_HEADER_BYTES)
            if end < 0:
                return self._await_line(MAX_HEADER_BYTES, "too big mbulk count string")
            left, at, size = _count(data[at + 1 : end], is_authenticated), end + 2, 0
        while left:
            if self._skip:
                skipped = min(self._skip, len(data) - at)
                at, self._skip = at + skipped, self._skip - skipped
                if self._skip:
                    break
                left -= 1
                continue
            end = data.find(b"\r\n", at, at + MAX_HEADER_BYTES)
            if end < 0:
                self._at = at
                self._await_line(MAX_HEADER_BYTES, "too big bulk count string")
                break
            if data[at] != BULK:
                raise ProtocolError(f"expected '$', got '{data[at : at + 1].decode('latin-1')}'")
            digits = data[at + 1 : end]
            if not digits.isdigit() or end - at > 10 or (length := int(digits)) > MAX_BULK_BYTES:
                raise ProtocolError("invalid bulk length")
            if not is_authenticated and size + length > MAX_BYTES_BEFORE_AUTH:
                raise ProtocolError("unauthenticated bulk length")
            stop = end + 2 + length
            if size + length > self._max_bytes:
                words.clear()
                at, size, self._skip = end + 2, self._max_bytes + 1, length + 2
                continue
            if data[stop : stop + 2] != b"\r\n":
                if stop + 2 <= len(data):
                    raise ProtocolError("a bulk string is longer than its length says")
                self._wanted = stop + 2 - at
                break
            words.append(data[end + 2 : stop])
            at, left, size = stop + 2, left - 1, size + length + WORD_OVERHEAD
        self._at, self._left, self.command_bytes = at, left, size
        if left:
            return None
        self._words = []
        return TOO_LARGE if size and not words else words

    def _parse_inline(self, is_authenticated: bool) -> list[bytes] | None:
        at, most = self._at, MAX_LINE_BYTES if is_authenticated else MAX_BYTES_BEFORE_AUTH
        if self._data[at] == TLS_BYTE and not is_authenticated:  # the line might never end
            raise ProtocolError("this port does not use TLS; connect with redis://")
        end = self._data.find(b"\n", at, at + most)
        if end < 0:
            return self._await_line(most, "too big inline request")
        self._at, self.command_bytes = end + 1, end - at
        return split_words(self._data[at:end])

    def _await_line(self, most: int, problem: str) -> list[bytes] | None:
        if len(self._data) - self._at >= most:
            raise ProtocolError(problem)
        self._wanted = 0
        return None


def only_command(data: bytes) -> list[bytes] | None:
    """Quickly parse `data` as one short RESP command. Return None if it needs the full parser."""
    if len(data) > SHORT_BYTES:
        return None
    lines = data.split(b"\r\n")
    words = lines[2::2]
    headers = [BULK_HEADERS[len(word)] for word in words]
    headers.append(b"")  # what follows the last line break
    return words if lines[1::2] == headers and lines[0] == b"*%d" % len(words) else None


def _count(text: bytes, is_authenticated: bool) -> int:
    """Return the number of words in a command, given its header. Negative numbers count as 0."""
    if len(text) > 20 or not text.removeprefix(b"-").isdigit() or (count := int(text)) > MAX_WORDS:
        raise ProtocolError("invalid multibulk length")
    if count > MAX_WORDS_BEFORE_AUTH and not is_authenticated:
        raise ProtocolError("unauthenticated multibulk length")
    return max(0, count)


def split_words(line: bytes) -> list[bytes]:
    """Split an inline command into words, which may be quoted as in redis-cli."""
    if b'"' not in line and b"'" not in line:
        return line.split()
    line, words, at = line.strip(), list[bytes](), 0
    while at < len(line):
        found = _WORD.match(line, at)
        if found is None:
            raise ProtocolError("unbalanced quotes in request")
        bare, double, single = found.groups(b"")
        words.append(bare + _ESCAPE.sub(_unescape, double) + single.replace(b"\\'", b"'"))
        at = found.end()
    return words


def _unescape(found: re.Match[bytes]) -> bytes:
    code = found[1]
    return bytes.fromhex(code[1:].decode()) if len(code) == 3 else _ESCAPED.get(code, code)
