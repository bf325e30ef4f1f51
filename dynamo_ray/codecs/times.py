"""Encodes times and time zones for the "objects" codec."""

import sys
from datetime import datetime, time, timedelta, timezone, tzinfo
from functools import cache
from typing import Any
from zoneinfo import ZoneInfo, available_timezones

from dynamo_ray.errors import WrongTypeError

_MICROSECOND = timedelta(microseconds=1)


@cache
def zone_names() -> set[str]:
    # "localtime" is a different zone on each machine.
    return available_timezones() - {"localtime"}


def unfrozen(kind: type) -> type:
    """Return the class that one of freezegun's stands for in a test, and others unchanged."""
    is_fake = kind.__name__ in ("FakeDate", "FakeDatetime") and kind.__module__ == "freezegun.api"
    return kind.__bases__[0] if is_fake else kind


def from_pandas(value: Any) -> Any:
    """Return a pandas Timestamp or Timedelta as Python's equal value, and others unchanged."""
    pandas = sys.modules.get("pandas")
    if pandas is None or type(value) not in (pandas.Timestamp, pandas.Timedelta):
        return value
    is_moment = isinstance(value, datetime)
    if value.nanosecond if is_moment else value.nanoseconds:
        raise WrongTypeError(
            f'cannot store the nanoseconds of {value!r}; use .round("us") or .to_numpy()'
        )
    return value.to_pydatetime() if is_moment else value.to_pytimedelta()


def to_fields(value: datetime | time) -> list[Any]:
    """Return the local time, the `fold` attribute and the time zone of `value`."""
    if value.tzinfo is not None and type(value.tzinfo) not in (timezone, ZoneInfo):
        value = _in_standard_zone(value)
    return [value.replace(tzinfo=None).isoformat(), value.fold, _from_zone(value.tzinfo)]


def _in_standard_zone(value: datetime | time) -> datetime | time:
    """Replace a library's time zone by the ZoneInfo of the same name, or else by its offset."""
    if (offset := value.utcoffset()) is None:
        return value
    # pytz has the name, and dateutil only the path of the zone's file.
    source = getattr(value.tzinfo, "zone", None) or getattr(value.tzinfo, "_filename", "")
    if (name := str(source).rpartition("zoneinfo/")[2]) and name in zone_names():
        if (named := value.replace(tzinfo=ZoneInfo(name))).utcoffset() == offset:
            return named
    return value.replace(tzinfo=timezone(offset))


def _from_zone(zone: Any) -> Any:
    if zone is None:
        return None
    if type(zone) is ZoneInfo and zone.key in zone_names():
        return zone.key
    if type(zone) is timezone:
        offset, name = zone.utcoffset(None), zone.tzname(None)
        return [offset // _MICROSECOND, None if name == timezone(offset).tzname(None) else name]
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
        case str(name) if name in zone_names():
            return ZoneInfo(name)
    raise ValueError(f"the time zone {field!r:.60} is unknown here; install or upgrade tzdata")
