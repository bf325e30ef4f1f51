"""Converts between Lua values, Redis replies and JSON, following Redis's rules for scripts.

A script's return value is converted to the reply format described in messages.py.
"""

import json
from decimal import Decimal
from typing import Any

from lupa import lua51

from dynamo_ray.add_ons.redis.commands.arguments import MAX_INTEGER, MIN_INTEGER
from dynamo_ray.add_ons.redis.logic.cell import CommandError
from dynamo_ray.add_ons.redis.lua.messages import MAX_MEMORY_BYTES
from dynamo_ray.add_ons.redis.replies import Reply, Status, bytes_of

MAX_DEPTH, MAX_JSON_DEPTH = 100, 1000
# Of a command or a reply, which may hold the same string or table many times.
MAX_BYTES, ITEM_BYTES = 32 * 1024 * 1024, 64
MAX_ERROR_BYTES = 4096
MAX_PROCESS_BYTES = 6 * MAX_MEMORY_BYTES  # Python's copies of Lua's values need room too
# The memory that decoding JSON takes for each bracket, comma and colon, and for each byte of text.
JSON_MARK_BYTES, ASCII_COPIES, UNICODE_COPIES = 160, 5, 11
RESP3_FIELDS = b"double", b"map", b"set", b"big_number", b"verbatim_string"
_CONTROLS = bytes([*range(32), 127]).translate(None, b"\b\f\n\r\t")  # JSON needs 6 bytes for each


class ConversionError(Exception):
    """Raised for a value that cannot be converted between Lua and a Redis reply or JSON."""


class LuaValues:
    def __init__(self, lua: Any) -> None:
        self._table_from = lua.table_from
        self.null = lua.globals()[b"newproxy"](True)
        """The value of `cjson.null`."""
        self._rawget = lua.globals()[b"rawget"]  # as in Redis, metamethods do not run
        self._left_bytes = 0

    # ---- commands and replies

    def to_words(self, arguments: tuple[Any, ...]) -> list[bytes]:
        if not arguments:
            raise CommandError("ERR Please specify at least one argument for this redis lib call")
        return [one if isinstance(one, bytes) else _number_text(one) for one in arguments]

    def from_reply(self, reply: Reply) -> Any:
        kind = type(reply)
        if kind is bytes or kind is int:
            return reply
        if kind is Status:
            return self._table_from({b"ok": bytes(reply)})
        if isinstance(reply, CommandError):
            return self._table_from({b"err": bytes_of(str(reply))})
        if kind is dict:
            reply = [one for pair in reply.items() for one in pair]
        if isinstance(reply, list):
            return self._table_from([*map(self.from_reply, reply)])
        return False if reply is None else bytes_of(reply)

    def to_reply(self, value: Any) -> Any:
        self._left_bytes = MAX_BYTES
        return self._to_reply(value, 0)

    def _to_reply(self, value: Any, depth: int) -> Any:
        self._left_bytes -= ITEM_BYTES + (len(value) if isinstance(value, bytes) else 0)
        if self._left_bytes < 0 or depth > MAX_DEPTH:
            raise ConversionError(f"it exceeds {MAX_BYTES >> 20} MiB or {MAX_DEPTH} levels")
        if isinstance(value, bool):
            return 1 if value else None
        if isinstance(value, (int, float)):
            return int(value) if MIN_INTEGER <= value <= MAX_INTEGER else MIN_INTEGER
        if lua51.lua_type(value) != "table":
            return value if isinstance(value, bytes) else None
        if isinstance(error := self._rawget(value, b"err"), bytes):
            text = error.removeprefix(b"-")[:MAX_ERROR_BYTES] or b"ERR"
            return {b"err": self._to_reply(text, depth)}
        if isinstance(status := self._rawget(value, b"ok"), bytes):
            return {b"ok": self._to_reply(status, depth)}
        for field in RESP3_FIELDS if self._rawget(value, 1) is None else ():
            if self._rawget(value, field) is not None:
                raise ConversionError(
                    f"the RESP3 type '{field.decode()}' is not supported; return strings or arrays"
                )
        items: list[Any] = []
        while (item := self._rawget(value, len(items) + 1)) is not None:
            items.append(self._to_reply(item, depth + 1))
        return items

    def to_error(self, value: Any) -> dict[bytes, bytes]:
        """Return the reply for a script that has raised `value`."""
        is_table = lua51.lua_type(value) == "table"
        if is_table and isinstance(error := self._rawget(value, b"err"), bytes):
            return {b"err": error[:MAX_ERROR_BYTES]}
        text = value[:MAX_ERROR_BYTES] if isinstance(value, bytes) else b"unknown error"
        return {b"err": b"ERR " + text}

    # ---- the library cjson

    def from_json(self, text: bytes) -> Any:
        _check_json_size(text)
        try:
            parsed = json.loads(
                text.decode("utf-8", "surrogateescape"), parse_int=float, strict=False
            )
            return self._table_from([self._plain(parsed, 1)], recursive=True)[1]
        except (ValueError, RecursionError) as error:
            raise ConversionError(f"invalid JSON: {error}") from None

    def _plain(self, value: Any, depth: int) -> Any:
        """Prepare a parsed JSON value for Lua: convert str to bytes, and None to `cjson.null`."""
        kind = type(value)
        if kind is str:
            return value.encode("utf-8", "surrogateescape")
        if kind is not dict and kind is not list:
            return self.null if value is None else value
        if depth > MAX_JSON_DEPTH:
            raise ValueError(f"it has more than {MAX_JSON_DEPTH} levels")
        if kind is list:
            return [one if type(one) is float else self._plain(one, depth + 1) for one in value]
        fields = {}
        for name, one in value.items():
            item = one if type(one) is float else self._plain(one, depth + 1)
            fields[name.encode("utf-8", "surrogateescape")] = item
        return fields


def _check_json_size(text: bytes) -> None:
    """Raise MemoryError if decoding the JSON `text` may exceed the Lua worker's memory limit."""
    if len(text) * (JSON_MARK_BYTES + UNICODE_COPIES) > MAX_PROCESS_BYTES:
        marks = len(text) - len(text.translate(None, b"[{,:"))
        copies = ASCII_COPIES if text.isascii() and b"\\u" not in text else UNICODE_COPIES
        if marks * JSON_MARK_BYTES + copies * len(text) > MAX_PROCESS_BYTES:
            raise MemoryError


def json_string(text: bytes) -> bytes:
    """Encode `text` as a JSON string literal. Faster than json_encode.lua for long strings."""
    if len(text) + 5 * (len(text) - len(text.translate(None, _CONTROLS))) > MAX_MEMORY_BYTES:
        raise MemoryError
    encoded = json.dumps(text.decode("latin-1"), ensure_ascii=False).encode("latin-1")
    return encoded.replace(b"/", b"\\/").replace(b"\x7f", b"\\u007f")


def _number_text(number: float) -> bytes:
    is_integer = abs(number) < 2**63 and number == int(number)
    if is_integer:
        return b"%d" % number
    shortest = repr(float(number))
    return (f"{Decimal(shortest):f}" if 1e-6 <= abs(number) < 1 else shortest).encode()
