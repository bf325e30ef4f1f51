"""Parses settings that are given on the command line as NAME=VALUE."""

import difflib
import re
from collections.abc import Iterable
from typing import Any

from ..durations import seconds_of
from ..exits import UsageError


def setting_names(incomplete: str) -> list[str]:
    return [f"{name}=" for name in defaults() if name.startswith(incomplete)]


def defaults() -> dict[str, Any]:
    from dynamo_ray.core.setting_changes import flat
    from dynamo_ray.core.settings import Settings

    return flat(Settings())


def parse_settings(texts: Iterable[str], **others: str) -> dict[str, Any]:
    """Parse NAME=VALUE texts for `dynamo_ray.start`. NAME may omit its group, such as `limits.`.

    `others` are further names to accept, each with an example of its value.
    """
    from dynamo_ray.core.setting_changes import nested

    usual = defaults() | others
    names = {spelling: name for name in usual for spelling in (name, name.rpartition(".")[2])}
    found: dict[str, Any] = {}
    for text in texts:
        typed, _, rest = text.partition("=")
        name = names.get(typed.strip().lower().replace("-", "_"))
        if name is None:
            close = difflib.get_close_matches(typed, names, 1)
            hint = f"did you mean {names[close[0]]}?" if close else f"use one of {', '.join(usual)}"
            raise UsageError(f"there is no setting {typed!r}; {hint}")
        value = _value(name, rest.strip(), usual[name])
        if name in found and found[name] != value:
            raise UsageError(f"{name} is given twice with different values; give it once")
        found[name] = value
    return nested(found)


def _value(name: str, text: str, usual: Any) -> Any:
    from dynamo_ray.core.settings import UNITS

    is_size, is_time = name.endswith("_bytes"), name.endswith("_s")
    try:
        if is_size and (size := re.fullmatch(r"([0-9.]+) *([kmgt]i?|)b?", text.lower())):
            return round(float(size[1]) * UNITS[size[2]])
        return seconds_of(text) if is_time else type(usual)(text)
    except (ValueError, OverflowError) as error:
        example = "8MB" if is_size else f"{usual}, or with a unit as in 10m" if is_time else usual
        raise UsageError(f"{name} cannot be {text!r}; write it like {name}={example}") from error
