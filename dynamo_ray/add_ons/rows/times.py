"""Converts dates, times and durations between text and Arrow's integer representation.

Converting a date outside the years 1 to 9999 raises OverflowError or ValueError.
"""

import re
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from typing import Any
from zoneinfo import ZoneInfo

NANOSECONDS = {"s": 10**9, "ms": 10**6, "us": 10**3, "ns": 1}  # in each unit
DAY_NS = 86_400 * 10**9
EPOCH = datetime(1970, 1, 1)
GREGORIAN_START = -141_427  # 1582-10-15, in days since 1970
# Before 1900, Java's old classes assume a zone's standard time instead of its local mean time.
ZONES_START_NS = -25_567 * DAY_NS
WEEKDAYS = "MON TUE WED THU FRI SAT SUN".split()
FREQUENCY = re.compile(r"\d*([A-Za-z]+)(?:-([A-Z]{3}))?")
# pandas' frequencies below a day, with their older names: the unit, and the length of the text.
CLOCK_PERIODS = {
    name: (unit_ns, length)
    for names, unit_ns, length in [
        ("h H", 3600 * 10**9, 16),
        ("min T", 60 * 10**9, 16),
        ("s S", 10**9, 19),
        ("ms L", 10**6, 23),
        ("us U", 10**3, 26),
        ("ns N", 1, 29),
    ]
    for name in names.split()
}


def zone_named(name: str) -> tzinfo | None:
    """Return a time zone by its name or offset, or None if this machine does not know it."""
    if name.upper() in ("UTC", "Z", "GMT"):
        return UTC
    with suppress(ValueError):
        offset = re.sub("^(UTC|GMT)", "", name)
        return datetime.strptime(offset + "00" * (len(offset) == 3), "%z").tzinfo
    with suppress(ValueError, LookupError, OSError):
        return ZoneInfo(name)
    return None


def date_text(days: int) -> str:
    return (EPOCH.date() + timedelta(days)).isoformat()


def timestamp_text(ns: int, zone: tzinfo | None = None) -> str:
    micros, rest = divmod(ns, 1000)
    moment = EPOCH + timedelta(microseconds=micros)
    if zone is not None:
        moment = moment.replace(tzinfo=UTC)
        with suppress(OverflowError):  # the end of 9999 in UTC is the year 10000 further east
            moment = moment.astimezone(zone)
    if not rest:
        return moment.isoformat()
    text = moment.isoformat(timespec="microseconds")
    return f"{text[:26]}{rest:03}{text[26:]}"


def time_text(ns: int) -> str:
    if not 0 <= ns <= DAY_NS:
        raise ValueError("not a time of day")
    return "24:00:00" if ns == DAY_NS else timestamp_text(ns)[11:]


def duration_text(ns: int) -> str:
    micros, rest = divmod(ns, 1000)
    text = str(timedelta(microseconds=micros))
    return f"{text}{'' if '.' in text else '.000000'}{rest:03}" if rest else text


def interval_text(months: int, days: int = 0, ms: int = 0) -> str:
    """Return a calendar interval in the form of ISO 8601, such as `P1Y2M3DT4.5S`."""

    def written(*parts: tuple[float, str]) -> str:
        return "".join(f"{count:.10g}{unit}" for count, unit in parts if count)

    day = written((abs(months) // 12, "Y"), (abs(months) % 12, "M"), (days, "D"))
    clock = written((ms // 3_600_000, "H"), (ms // 60_000 % 60, "M"), (ms % 60_000 / 1000, "S"))
    return f"{'-' * (months < 0)}P{day}T{clock}".removesuffix("T") if day or clock else "P0D"


def period_text(ordinal: int, frequency: str) -> str:
    """Format the pandas Period with this ordinal and frequency, as in `2026-01` or `2026Q1`."""
    found = FREQUENCY.fullmatch(frequency)
    unit, anchor = found.groups() if found else ("", "")
    if unit in ("Y", "A", "YE"):
        return str(1970 + ordinal)
    if unit in ("Q", "QE"):
        return f"{1970 + ordinal // 4}Q{ordinal % 4 + 1}"
    if unit in ("M", "ME"):
        return date(1970 + ordinal // 12, ordinal % 12 + 1, 1).isoformat()[:7]
    if unit == "W":
        last = 7 * ordinal - 10 + (WEEKDAYS.index(anchor or "SUN") + 1) % 7 + 6
        return f"{date_text(last - 6)}/{date_text(last)}"
    if unit in ("D", "B"):  # 1970 began on a Thursday
        return date_text(ordinal if unit == "D" else (ordinal + 3) // 5 * 2 + ordinal)
    if unit not in CLOCK_PERIODS:
        raise ValueError(f"the frequency {frequency} is unknown")
    unit_ns, length = CLOCK_PERIODS[unit]
    seconds, rest = divmod(ordinal * unit_ns, 10**9)
    return f"{EPOCH + timedelta(seconds=seconds)}.{rest:09}"[:length]


def rebased_days(days: int) -> int:
    """Rebase a date from the Julian calendar to the Gregorian, keeping its year, month and day.

    `days` and the result count days since 1970-01-01. Dates since the 1582 reform are unchanged.
    """
    if days >= GREGORIAN_START:
        return days
    since_march = 4 * (days + 719_470) + 3  # in quarter days since March 1 of the year 0
    year, day = since_march // 1461, since_march % 1461 // 4
    return 365 * year + year // 4 - year // 100 + year // 400 + day - 719_468


def rebased_timestamp(ns: int, zone: tzinfo) -> int:
    """Reinterpret a Java timestamp's Julian date and time in `zone` as Gregorian (Unix ns)."""
    if ns >= ZONES_START_NS:
        return ns
    today = datetime.now(zone)
    winter = min(_offset_ns(today.replace(month=month, day=1), zone) for month in (1, 7))
    days, clock = divmod(ns + winter, DAY_NS)
    local = rebased_days(days) * DAY_NS + clock
    return local - _offset_ns(EPOCH + timedelta(microseconds=local // 1000), zone)


def _offset_ns(local: datetime, zone: tzinfo) -> int:
    return (zone.utcoffset(local) or timedelta()) // timedelta(microseconds=1) * 1000


def parsed(text: str, kind: type) -> tuple[datetime | time | timedelta, int]:
    """Parse `text` as `kind`, which is `datetime`, `time` or `timedelta`.

    These types only have microsecond precision, so this returns (value, extra nanoseconds 0-999).
    """
    rest_ns = 0
    if beyond := re.search(r"(?<=[.,]\d{6})\d+", text):
        if len(beyond[0]) > 3:
            raise ValueError("finer than nanoseconds")
        text, rest_ns = text[: beyond.start()] + text[beyond.end() :], int(beyond[0].ljust(3, "0"))
    if kind is not timedelta:
        return (datetime if kind is datetime else time).fromisoformat(text), rest_ns
    if not (found := re.fullmatch(r"(?:(-?\d+) days?, )?(\d+):(\d\d):(\d\d)(?:\.(\d{6}))?", text)):
        raise ValueError("not a duration")
    days, hours, minutes, seconds, micros = map(int, found.groups("0"))
    return timedelta(days, seconds, micros, minutes=minutes, hours=hours), rest_ns


def nanoseconds(value: Any) -> int:
    """Convert to nanoseconds: a duration, a time (since midnight) or a datetime (since 1970)."""
    if isinstance(value, time):
        value = datetime.combine(EPOCH, value)
    if isinstance(value, datetime):
        value -= EPOCH.replace(tzinfo=value.tzinfo and UTC)
    micros = (value.days * 86_400 + value.seconds) * 10**6 + value.microseconds
    return int(micros * 1000 + getattr(value, "nanoseconds", 0))  # pandas' types have them
