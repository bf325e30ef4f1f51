"""Converts between Lua values, Redis replies and JSON, by the rules that Redis has for scripts."""

from __future__ import annotations

import json
import math
from decimal import Decimal
from typing import Any

from lupa import lua51

from dynamo_ray.core.redis.cell import CommandError
from dynamo_ray.redis.arguments import MAX_INTEGER, MIN_INTEGER
from dynamo_ray.redis.replies import Reply, Status, bytes_of, text_of

# A table may contain itself, or another one many times, so a conversion needs its own limits.
MAX_DEPTH = 100
MAX_BYTES, ITEM_BYTES = 32 * 1024 * 1024, 512
MAX_ERROR_BYTES = 4096
MAX_JSON_BYTES = 2 * 1024 * 1024
RESP3_FIELDS = b"double", b"map", b"set", b"big_number", b"verbatim_string"


class ConversionError(Exception):
    """Raised for a value that has no counterpart."""


class Budget:
    """The limits of one conversion."""

    def __init__(self) -> None:
        self._left = MAX_BYTES

    def spend(self, value: Any, depth: int) -> None:
        self._left -= ITEM_BYTES + (len(value) if isinstance(value, bytes) else 0)
        if self._left < 0 or depth > MAX_DEPTH:
            raise ConversionError("the value is too large or too deeply nested")


class LuaValues:
    def __init__(self, lua: Any) -> None:
        self._lua = lua
        self.null = lua.globals()[b"newproxy"](True)
        """The value of `cjson.null`."""
        self._rawget = lua.globals()[b"rawget"]  # metamethods would run without a time limit

    # ---- commands and replies

    def to_words(self, arguments: tuple[Any, ...]) -> list[bytes]:
        if not arguments:
            raise CommandError("ERR Please specify at least one argument for this redis lib call")
        if not {*map(type, arguments)} <= {bytes, int, float}:
            raise CommandError("ERR Lua redis lib command arguments must be strings or integers")
        return [one if isinstance(one, bytes) else _number_text(one) for one in arguments]

    def from_reply(self, reply: Reply) -> Any:
        if isinstance(reply, Status):
            return self._lua.table_from({b"ok": bytes(reply)})
        if isinstance(reply, CommandError):
            return self._lua.table_from({b"err": bytes_of(str(reply))})
        if isinstance(reply, dict):
            reply = [one for pair in reply.items() for one in pair]
        if isinstance(reply, list):
            return self._lua.table_from([self.from_reply(one) for one in reply])
        return False if reply is None else bytes_of(reply) if isinstance(reply, str) else reply

    def to_reply(self, value: Any, budget: Budget | None = None, depth: int = 0) -> Reply:
        budget = budget or Budget()
        budget.spend(value, depth)
        if isinstance(value, bool):
            return 1 if value else None
        if isinstance(value, int | float):
            return int(value) if MIN_INTEGER <= value <= MAX_INTEGER else MIN_INTEGER
        if lua51.lua_type(value) != "table":
            return value if isinstance(value, bytes) else None
        if isinstance(error := self._rawget(value, b"err"), bytes):
            return CommandError(text_of(error.removeprefix(b"-"), MAX_ERROR_BYTES) or "ERR")
        if isinstance(status := self._rawget(value, b"ok"), bytes):
            budget.spend(status, depth)
            return Status(status)
        for field in RESP3_FIELDS if self._rawget(value, 1) is None else ():
            if self._rawget(value, field) is not None:
                raise ConversionError(
                    f"the RESP3 type '{field.decode()}' is not supported; return strings or arrays"
                )
        items: list[Reply] = []
        while (item := self._rawget(value, len(items) + 1)) is not None:
            items.append(self.to_reply(item, budget, depth + 1))
        return items

    def to_error(self, value: Any) -> CommandError:
        """Return the reply for a script that has raised `value`."""
        is_table = lua51.lua_type(value) == "table"
        if is_table and isinstance(error := self._rawget(value, b"err"), bytes):
            return CommandError(text_of(error, MAX_ERROR_BYTES))
        text = text_of(value, MAX_ERROR_BYTES) if isinstance(value, bytes) else "unknown error"
        return CommandError(f"ERR {text}")

    # ---- the library cjson

    def to_json(self, value: Any) -> bytes:
        return self._json(value, Budget(), 0).encode("latin-1")

    def _json(self, value: Any, budget: Budget, depth: int) -> str:
        budget.spend(value, depth)
        kind = lua51.lua_type(value)
        if isinstance(value, bytes):
            text = json.dumps(value.decode("latin-1"), ensure_ascii=False)
            return text.replace("/", "\\/").replace("\x7f", "\\u007f")
        if value is None or kind == "userdata":
            return "null"
        if isinstance(value, bool):
            return json.dumps(value)
        if isinstance(value, int | float) and math.isfinite(value):
            return f"{value:.14g}"
        if kind != "table":
            raise ConversionError("Cannot serialise a function, NaN or infinity")
        fields = dict(value.items())
        if fields and all(type(key) is int and key > 0 for key in fields):
            if max(fields) > max(10, 2 * len(fields)):
                raise ConversionError("Cannot serialise table: excessively sparse array")
            items = (fields.get(at + 1) for at in range(max(fields)))
            return f"[{','.join(self._json(item, budget, depth + 1) for item in items)}]"
        if not {*map(type, fields)} <= {bytes, int, float}:
            raise ConversionError("Cannot serialise table: a key must be a number or string")
        pairs = (
            self._json(key if isinstance(key, bytes) else b"%.14g" % key, budget, depth)
            + f":{self._json(item, budget, depth + 1)}"
            for key, item in fields.items()
        )
        return f"{{{','.join(pairs)}}}"

    def from_json(self, text: Any) -> Any:
        if not isinstance(text, bytes) or len(text) > MAX_JSON_BYTES:
            raise ConversionError(f"cjson.decode takes a string of up to {MAX_JSON_BYTES} bytes")
        try:
            parsed = json.loads(text_of(text, len(text)), parse_int=float, strict=False)
            return self._from_parsed(parsed, Budget(), 0)
        except (ValueError, RecursionError) as error:
            raise ConversionError(f"invalid JSON: {error}") from None

    def _from_parsed(self, value: Any, budget: Budget, depth: int) -> Any:
        budget.spend(value, depth)
        if isinstance(value, dict):
            items = (self._from_parsed(item, budget, depth + 1) for item in value.values())
            return self._lua.table_from(dict(zip(map(bytes_of, value), items, strict=True)))
        if isinstance(value, list):
            return self._lua.table_from(
                [self._from_parsed(one, budget, depth + 1) for one in value]
            )
        return self.null if value is None else bytes_of(value) if isinstance(value, str) else value


def _number_text(number: float) -> bytes:
    is_integer = abs(number) < 2**63 and number == int(number)
    if is_integer:
        return b"%d" % number
    shortest = repr(float(number))
    return (f"{Decimal(shortest):f}" if 1e-6 <= abs(number) < 1 else shortest).encode()
