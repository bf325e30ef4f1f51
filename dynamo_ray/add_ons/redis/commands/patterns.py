"""The glob patterns of KEYS and SCAN: `*`, `?`, `[a-c]`, `[^a]`, and `\\` to escape."""

import re
from itertools import takewhile

from dynamo_ray.add_ons.redis.logic.cell import CommandError

MAX_PATTERN_BYTES = 8 * 1024
_TOKEN = re.compile(rb"\*+|\[\^?(?:\\.|[^\]]-.|[^\]])*+\]?|\\.|.", re.S)
_CLASS_ITEM = re.compile(rb"\\(.)|([^\]])-(.)|([^\]])", re.S)


class Pattern:
    """A compiled glob pattern of KEYS or SCAN. All matching keys begin with `prefix`."""

    def __init__(self, text: bytes) -> None:
        if len(text) > MAX_PATTERN_BYTES:
            raise CommandError(f"ERR a pattern has up to {MAX_PATTERN_BYTES} bytes; shorten it")
        tokens: list[bytes] = _TOKEN.findall(text)
        literal = takewhile(lambda token: token[0] not in b"*?[", tokens)
        self.prefix = b"".join(token[-1:] for token in literal)
        pieces = [b""]  # the expressions for the text between the stars
        for token in tokens:
            if token.startswith(b"*"):
                pieces.append(b"")
            else:
                pieces[-1] += _expression(token)
        # A piece has a fixed length, so its first occurrence is as good as any. Atomic groups keep
        # the others from being tried, which would take exponential time for a*a*a*...b.
        middle = b"".join(b"(?>.*?%b)" % piece for piece in pieces[1:-1])
        last = b".*" + pieces[-1] if len(pieces) > 1 else b""
        self.matches = re.compile(pieces[0] + middle + last, re.S).fullmatch


def _expression(token: bytes) -> bytes:
    if token == b"?":
        return b"."
    if not token.startswith(b"["):
        return re.escape(token[-1:])
    is_negated = token.startswith(b"[^")
    ranges = b""
    for escaped, low, high, single in _CLASS_ITEM.findall(token[1 + is_negated :]):
        bounds = escaped + low + high + single
        ranges += rb"\x%02x-\x%02x" % (min(bounds), max(bounds))
    if not ranges:
        return b"." if is_negated else b"(?!)"
    return b"[%b%b]" % (b"^" * is_negated, ranges)
