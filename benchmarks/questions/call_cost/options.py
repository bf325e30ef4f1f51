"""Lists the options that the section `options` walks through, with the values that it tries."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass
from inspect import signature
from typing import Any, NamedTuple

from benchmarks.harness.workloads import VALUE
from dynamo_ray import CONCURRENT, AsyncClient, last_write_wins
from dynamo_ray.client.exact.api import AsyncExactKeys

CALL, COPY, CONNECT = "", "with_options", "connect"
READ = "as read"  # stands for the context or version that the key has
CHANGING = "changing"  # as when a caller passes on what is left of its own deadline
SPANS = "OpenTelemetry"  # no argument, but a tracer provider that is set before connecting


@dataclass
class Record:
    text: str


def _shown(*values: Any) -> dict[str, Any]:
    return {getattr(value, "__name__", str(value)): value for value in values}


SAMPLES: dict[str, dict[str, Any]] = {
    "timeout_s": _shown(0.25, 20, CHANGING),
    "r": _shown(1, 3),
    "w": _shown(1, 3),
    "strict": _shown(True),
    "ttl_s": _shown(3600),
    "wait_s": _shown(10),
    "context": {READ: READ, "CONCURRENT": CONCURRENT},
    "contexts": _shown(READ),
    "if_absent": _shown(True),
    "if_version": _shown(READ),
    "if_versions": _shown(READ),
    "amount": _shown(5),
    "resolver": _shown(last_write_wins),
    "prefix": {},  # every listing here has one
    "after": _shown("a"),
    "limit": _shown(1000),
    "partial": _shown(True),
    "values": _shown(False),
    "name": _shown("other"),
    "call_id": _shown("batch"),
    "codec": _shown("bytes", "utf8", "json", "msgpack", "objects", "cloudpickle", "arrow", Record),
    "trace": {"a function": lambda _: None},
    "coordination": _shown("client"),
    "transport": _shown("ray"),
    SPANS: _shown("on"),
}
_OF_BOTH = ("get", "put", "delete", "update", "get_many", "put_many", "delete_many", "keys", "scan")
_OF_EXACT = ("add", "renew", "add_many", "renew_many", "wait", "lock", "first_seen")
METHODS = (
    *_OF_BOTH,
    *(f"exact.{name}" for name in (*_OF_BOTH, *_OF_EXACT)),
    *("shared_set", "shared_dict", "shared_flag"),
)
# A client's options are tried on these calls.
MAIN_METHODS = ("get", "put", "update", "exact.get", "exact.put", "exact.update")
_DEFAULTS = ("timeout_s", "r", "w", "strict", "resolver", "codec")
OF_CLIENTS = {
    COPY: (*_DEFAULTS, "trace"),
    CONNECT: (*_DEFAULTS, "coordination", "transport", SPANS),
}


class Variant(NamedTuple):
    """A call with one option, which is given at `place`. Without one, it is the default call."""

    method: str
    place: str = CALL
    option: str = ""
    sample: str = ""

    def given_at(self, place: str) -> dict[str, Any]:
        if place != self.place or not self.option:
            return {}
        value = SAMPLES[self.option][self.sample]
        return {self.option: random.uniform(4, 5) if value == CHANGING else value}

    @property
    def label(self) -> str:
        given = f"{self.option}={self.sample}" if self.option else "none (the noise)"
        return f"{self.place}({given})" if self.place else given

    @property
    def value(self) -> Any:
        """A value that the client's codec accepts."""
        text = "v" * len(VALUE)
        if self.option != "codec" or self.sample == "bytes":
            return b"1" if "add" in self.method else VALUE
        if self.sample == "arrow":
            import pyarrow

            return pyarrow.table({"text": [text]})
        return Record(text) if self.sample == "Record" else text


def variants() -> Iterator[Variant]:
    for method in METHODS:
        yield Variant(method)
        owner = AsyncExactKeys if "." in method else AsyncClient
        for one in signature(getattr(owner, method.removeprefix("exact."))).parameters.values():
            for sample in SAMPLES.get(one.name, ()) if one.default is not one.empty else ():
                yield Variant(method, CALL, one.name, sample)
        for place, options in OF_CLIENTS.items() if method in MAIN_METHODS else ():
            for option in options:
                samples = [one for one in SAMPLES[option] if one != CHANGING]
                # `connect` hands the options that both take to `with_options`.
                for sample in samples[-1:] if place == CONNECT else samples:
                    yield Variant(method, place, option, sample)
