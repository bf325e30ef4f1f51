"""The settings of a cluster (N, R, W, durability, limits and time-outs) and their validation."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields
from enum import Enum
from typing import Any

MIB = 1024 * 1024
SIBLINGS = 256
STRICT, PER_KEY = "strict", "per_key"  # the values of `redis_consistency`
UNITS = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9, "t": 10**12}
UNITS |= {"ki": 2**10, "mi": 2**20, "gi": 2**30, "ti": 2**40}


class SettingsError(ValueError):
    """Raised for an invalid setting or combination of settings."""


class Durability(Enum):
    """Durability levels, from the weakest to the strongest.

    `answers_after` is what a node waits for before it acknowledges a write: the change in memory,
    the append to the log, or the fsync. `survives_process` and `survives_power` say whether all
    acknowledged writes survive a crash of the process and a power loss, respectively.
    """

    memory = "change", False, False
    written = "append", True, False
    synced = "fsync", True, True

    def __init__(self, answers_after: str, survives_process: bool, survives_power: bool) -> None:
        self.answers_after = answers_after
        self.survives_process = survives_process
        self.survives_power = survives_power


@dataclass(frozen=True, slots=True)
class Limits:
    """A cluster's size limits for client requests, and its rate limits for background work.

    `repair_bytes` limits anti-entropy and rebuilds, and `transfer_bytes` limits how fast a node
    sends partitions to their new owners. Both are in bytes per second. See the rule
    background-budget in docs/internals/invariants.md.
    """

    # Size limits do not apply to data that nodes copy among themselves (rule bounded-resources).
    key_bytes: int = 1024
    value_bytes: int = MIB
    sibling_bytes: int = 8 * MIB
    siblings: int = SIBLINGS
    batch_keys: int = 10_000
    batch_bytes: int = 2 * MIB
    frame_bytes: int = 64 * MIB
    in_flight: int = 1024
    queued_bytes: int = 64 * MIB
    hint_bytes: int = 1024 * MIB
    remembered_puts: int = 1_000_000
    repair_bytes: int = 256 * MIB
    transfer_bytes: int = 256 * MIB

    @property
    def largest_frame(self) -> int:
        """The longest frame that a member accepts. A resent put can store its value three times."""
        return max(self.frame_bytes, 4 * self.value_bytes)


@dataclass(frozen=True, slots=True)
class Times:
    """The time-outs and intervals of a cluster, in seconds.

    - `timeout_max_s`: the longest time-out that a caller may request.
    - `purge_s`: how long a jump of most clocks must last before values are removed by it.
    - `grace_s`: how long a tombstone is kept if a backup may contain its key.
    - `repair_s`: the interval between anti-entropy comparisons of each pair of owners.
    - `snapshot_s`: the interval between a node's snapshots; up to 24 times as long if little
      has changed, but at most 12 hours.

    For `purge_s` and `grace_s`, see the rules majority-time and backup-grace in
    docs/internals/invariants.md.
    """

    timeout_s: float = 2.0
    timeout_max_s: float = 10.0
    heartbeat_s: float = 0.1
    suspect_s: float = 0.6
    tick_s: float = 0.1
    sync_s: float = 1.0
    linger_s: float = 2.0
    purge_s: float = 3600.0
    grace_s: float = 864_000.0
    snapshot_s: float = 3600.0
    repair_s: float = 600.0

    @property
    def peer_s(self) -> float:
        """The time-out in seconds of background requests from one node to another."""
        return self.timeout_max_s / 2

    @property
    def remember_s(self) -> float:
        """Seconds for which a node keeps an overwritten put's id, to recognise a late retry."""
        return 10 * self.timeout_max_s

    @property
    def max_message_lifetime_s(self) -> float:
        """The maximum time from the start of a put or get until its last message can take effect.

        It includes a safety margin for clock drift.
        """
        # Messages expire at most `2 * linger_s` after the time-out; the rest is the margin.
        return 2 * (self.timeout_max_s + self.linger_s)


@dataclass(frozen=True, slots=True)
class Settings:
    """A cluster's settings. Raises SettingsError if they are invalid.

    `n` is the number of copies of each key. `r` and `w` are the read and write quorums (Dynamo
    §4.5). `partitions` is the number of partitions of the ring (Dynamo §6.2). `durability` is
    "memory", "written" or "synced". `redis_consistency` is "strict" or "per_key", with which the
    Redis port keeps order and atomicity only for each key.
    """

    n: int = 3
    r: int = 2
    w: int = 2
    partitions: int = 256
    durability: str = "synced"
    limits: Limits = field(default_factory=Limits)
    times: Times = field(default_factory=Times)
    redis_consistency: str = STRICT

    def __post_init__(self) -> None:
        if not 1 <= self.n <= 16:
            raise SettingsError(f"n is {self.n}; the number of copies must be from 1 to 16")
        for name, value in (("r", self.r), ("w", self.w)):
            if not 1 <= value <= self.n:
                raise SettingsError(
                    f"the quorum {name} is {value}; it must be from 1 to the number of copies,"
                    f" n = {self.n}"
                )
        if not 1 <= self.partitions <= 65_536:
            raise SettingsError(
                f"the number of partitions is {self.partitions}; it must be from 1 to 65536"
            )
        if self.durability not in Durability.__members__:
            known = ", ".join(Durability.__members__)
            raise SettingsError(f"durability is {self.durability!r}; it must be one of {known}")
        if self.redis_consistency not in (STRICT, PER_KEY):
            raise SettingsError(
                f"redis_consistency is {self.redis_consistency!r}; it must be {STRICT} or {PER_KEY}"
            )
        for group in (self.limits, self.times):
            for one in fields(group):
                number = getattr(group, one.name)
                if not 0 < number < 2**40:
                    raise SettingsError(
                        f"the setting {one.name} is {number}; it must be above 0 and below 2**40"
                    )
        self._check_pairs()

    def _check_pairs(self) -> None:
        limits, times = self.limits, self.times
        if limits.key_bytes > 65_535:
            raise SettingsError(
                f"the setting key_bytes is {limits.key_bytes}; it must not exceed 65535"
            )
        for name, number, least_name, least in (
            ("timeout_max_s", times.timeout_max_s, "timeout_s", times.timeout_s),
            ("suspect_s", times.suspect_s, "2 * heartbeat_s", 2 * times.heartbeat_s),
            ("frame_bytes", limits.frame_bytes, "2 * sibling_bytes", 2 * limits.sibling_bytes),
            ("frame_bytes", limits.frame_bytes, "2 * value_bytes", 2 * limits.value_bytes),
        ):
            if number < least:
                raise SettingsError(
                    f"the setting {name} is {number}, but must be at least {least_name} = {least};"
                    " change one of the two settings"
                )

    def to_dict(self) -> dict[str, Any]:
        """Return the settings as a dict of plain values, for JSON and the wire."""
        return asdict(self)


def _unpickle(settings: Settings, state: list[Any]) -> None:
    """Fill in Settings from a pickle. Those of earlier releases lack `redis_consistency`."""
    for one, value in zip(fields(Settings), [*state, STRICT], strict=False):
        object.__setattr__(settings, one.name, value)


Settings.__setstate__ = _unpickle  # type: ignore[attr-defined]


def check_names(kind: type[Settings | Limits | Times], group: str, values: Any) -> None:
    """Raise SettingsError if the mapping `values` has a key that is not a field of `kind`.

    `group` names the group of settings in the error message, for example "limits".
    """
    known = [one.name for one in fields(kind)]
    for name in values if isinstance(values, Mapping) else ():
        if name not in known:
            raise SettingsError(f"{group} has no setting {name!r}; use one of {', '.join(known)}")


def settings_from(values: dict[str, Any]) -> Settings:
    """Build Settings from a dict. Raises SettingsError for unknown names or invalid values."""
    check_names(Settings, "a cluster", values)
    check_names(Limits, "limits", values.get("limits"))
    check_names(Times, "times", values.get("times"))
    values = dict(values)
    try:
        limits, times = Limits(**values.pop("limits", {})), Times(**values.pop("times", {}))
        return Settings(**values, limits=limits, times=times)
    except TypeError as error:
        raise SettingsError(
            f"a cluster setting has the wrong type ({error}); use strings for durability and"
            " redis_consistency, dicts for limits and times, and numbers for all other settings"
        ) from error
