"""Encodes times and time zones for the "objects" codec."""

from __future__ import annotations

import sys
from datetime import datetime, time, timedelta, timezone, tzinfo
from functools import cache
from typing import Any
from zoneinfo import ZoneInfo, available_timezones

from dynamo_ray.errors import WrongTypeError

_MICROSECOND = timedelta(microseconds=1)


@cache
def _zone_names() -> set[str]:
    # "localtime" is a different zone on each machine.
    return available_timezones() - {"localtime"}


def to_fields(value: datetime | time) -> list[Any]:
    """Return the local time, the `fold` attribute and the time zone of `value`."""
    return [value.replace(tzinfo=None).isoformat(), value.fold, _from_zone(value.tzinfo)]


def _from_zone(zone: Any) -> Any:
    if zone is None:
        return None
    if type(zone) is ZoneInfo and zone.key in _zone_names():
        return zone.key
    if type(zone) is timezone:
        offset, name = zone.utcoffset(None), zone.tzname(None)
        return [offset // _MICROSECOND, None if name == timezone(offset).tzname(None) else name]
    # pydantic has its own class for the fixed offset of every time that it parses.
    if type(zone) is getattr(sys.modules.get("pydantic_core"), "TzInfo", None):
        return _from_zone(timezone(zone.utcoffset(None)))
    raise WrongTypeError(
        f"cannot store the time zone {zone!r}; convert the time with .astimezone() to a"
        " datetime.timezone or a zoneinfo.ZoneInfo with an IANA name"
    )


def to_zone(field: Any) -> tzinfo | None:
    """Decode a stored time zone, which is an IANA name, an [offset, name] pair or None."""
    match field:
        case None:
            return None
        case [int(offset), None]:
            return timezone(offset * _MICROSECOND)
        case [int(offset), str(name)]:
            return timezone(offset * _MICROSECOND, name)
        # ZoneInfo turns a name into a file path and a module name, so only known names reach it.
        case str(name) if name in _zone_names():
            return ZoneInfo(name)
    raise ValueError(f"the time zone {field!r:.60} is unknown here; install or upgrade tzdata")
