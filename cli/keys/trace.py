"""The `--trace` option, which shows the members contacted for a request and their replies."""

from __future__ import annotations

import shutil
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from .. import render
from ..options import JSON, flag, key_bytes

if TYPE_CHECKING:
    from dynamo_ray.client.tracing.traces import Trace

WIDTH, MAX_WIDTH = 80, 120


@dataclass(frozen=True, slots=True)
class Output:
    trace: bool = flag(
        "Show the members contacted, with replies and timings (in the field `traces` with --json)."
    )
    as_json: bool = JSON


class Traces:
    """Collects a command's request traces for --trace; prints them when its `with` block ends."""

    def __init__(self, is_wanted: bool) -> None:
        self._requests: list[Trace] = []
        self.callback = self._requests.append if is_wanted else None

    def as_json(self) -> dict[str, Any]:
        if self.callback is None:
            return {}
        traces = [one.to_dict() for one in self._requests]
        self._requests.clear()
        return {"traces": traces}

    def report(self, message: str, key: str, fields: dict[str, Any], as_json: bool) -> None:
        """Print the result of a write to `key`, by default as `message` on stderr.

        With `as_json`, prints the key, `fields` and the collected traces as JSON instead.
        """
        if as_json:
            render.show_json({**render.named("key", key_bytes(key)), **fields, **self.as_json()})
        else:
            render.log(message)

    def __enter__(self) -> Traces:
        return self

    def __exit__(self, *_: object) -> None:
        width = shutil.get_terminal_size().columns if sys.stderr.isatty() else WIDTH
        for one in self._requests:
            render.log(f"\n{one.draw(min(max(width, WIDTH), MAX_WIDTH))}\n")
