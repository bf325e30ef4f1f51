"""The rules for changing a cluster's settings: which changes are safe, and in which steps.

A member keeps most settings for as long as it runs, so old and new ones coexist during a rolling
restart. Settings are named as in docs/reference/settings.md, for example "limits.value_bytes".
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import asdict, replace
from typing import Any

from dynamo_ray.core.settings import MIB, STRICT, Durability, Settings, SettingsError, settings_from

FIXED = {
    "n": "the ring and the majorities of exact keys are built on it",
    "w": "rebuilds, backups and node changes assume that every earlier write has W copies",
    "partitions": "the ring and the data files are divided by it",
}
RATE_LIMITS = "limits.repair_bytes", "limits.transfer_bytes"
"""The settings that always change without a restart."""
# The C code keeps its lower limits, and passes what exceeds them to Python.
_RISE_IN_PLACE = "limits.key_bytes", "limits.value_bytes", "limits.siblings", "limits.sibling_bytes"
_CHANGE_IN_PLACE = *RATE_LIMITS, "limits.hint_bytes", "times.grace_s", "redis_consistency"
NODE_MEMORY = "node_memory"
"""The nodes' memory limit, which is no part of `Settings`, but is changed by the same command."""
_LATE_MESSAGES = "a late message from a client with the old value could undo a delete"
ONLY_UP = {
    "limits.key_bytes": "longer stored keys could not be read or deleted",
    "limits.frame_bytes": "larger stored values could not be copied between nodes",
    "times.timeout_max_s": _LATE_MESSAGES,
    "times.linger_s": _LATE_MESSAGES,
}
_RISKS_OF_LESS = {
    "limits.value_bytes": "larger stored values can be read, but not written back",
    "limits.sibling_bytes": "keys with larger siblings accept no further one",
    "limits.siblings": "keys with more siblings accept no further one",
    "limits.remembered_puts": "a late retry of a put is more likely to be applied twice",
    "times.grace_s": "a restore of an older backup can no longer tell deleted keys from lost ones",
}
# Clients accept replies of 64 MiB and send up to 1,000 keys at once, whatever the settings are.
MAX_BYTES, MIN_BATCH_KEYS = 32 * MIB, 1000
# Each owner may fill the limit on its own, and the merged siblings must fit in one reply.
SAFE_BYTES = 16 * MIB
_PAYLOADS = "limits.value_bytes", "limits.sibling_bytes", "limits.batch_bytes"
DRIFT_SHARE = 0.1  # of `timeout_max_s`: the margin for clock drift while members differ
MAX_STEPS = 10


def flat(values: Settings | Mapping[str, Any]) -> dict[str, Any]:
    """Flatten Settings, or a nested dict of settings, to dotted names such as {"limits.x": 1}."""
    found: dict[str, Any] = {}
    for name, value in (asdict(values) if isinstance(values, Settings) else values).items():
        if isinstance(value, Mapping):
            found |= {f"{name}.{part}": one for part, one in value.items()}
        else:
            found[name] = value
    return found


def nested(values: Mapping[str, Any]) -> dict[str, Any]:
    """Nest settings by their dotted names: {"limits.x": 1} becomes {"limits": {"x": 1}}."""
    found: dict[str, Any] = {}
    for name, value in values.items():
        group, _, part = name.rpartition(".")
        (found.setdefault(group, {}) if group else found)[part] = value
    return found


def differences(old: Settings, new: Settings) -> dict[str, tuple[Any, Any]]:
    before = flat(old)
    return {name: (before[name], one) for name, one in flat(new).items() if one != before[name]}


def with_values(old: Settings, given: Mapping[str, Any]) -> Settings:
    """Return `old` with the `given` values. Raising one limit may also raise related limits."""
    before, chosen = flat(old), flat(given)
    new = before | chosen

    def follow(name: str, cause: str, least: float) -> None:
        if name not in chosen and new[cause] > before[cause]:
            new[name] = max(new[name], least)

    siblings = min(8 * new["limits.value_bytes"], SAFE_BYTES)
    if "limits.frame_bytes" in chosen:
        siblings = min(siblings, new["limits.frame_bytes"] // 2)
    follow("limits.sibling_bytes", "limits.value_bytes", siblings)
    for name in _PAYLOADS:
        if new[name] <= MAX_BYTES:
            follow("limits.frame_bytes", name, 4 * new[name])
            follow("limits.queued_bytes", name, 4 * new[name])
    if new["limits.value_bytes"] < before["limits.value_bytes"]:  # stored values must still fit
        new["limits.frame_bytes"] = max(new["limits.frame_bytes"], old.limits.largest_frame)
    follow("times.timeout_max_s", "times.timeout_s", new["times.timeout_s"])
    follow("times.suspect_s", "times.heartbeat_s", round(6 * new["times.heartbeat_s"], 6))
    return settings_from(nested(new))


def rate_limits_of(values: Settings | Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in flat(values).items() if name in RATE_LIMITS}


def needing_restart(old: Settings, new: Settings) -> list[str]:
    """Return the names of the changed settings that a running member cannot adopt."""
    return [
        name
        for name, (before, after) in differences(old, new).items()
        if name not in _CHANGE_IN_PLACE and not (name in _RISE_IN_PLACE and after > before)
    ]


def changed(old: Settings, given: Mapping[str, Any]) -> Settings:
    """Return an existing cluster's settings after a change. Raises SettingsError if unsafe."""
    before = flat(old)
    for name, value in flat(given).items():
        if value != before.get(name, value) and (why := _refusal(name, before[name], value)):
            raise SettingsError(f"{name} cannot change from {before[name]} to {value}: {why}")
    new = with_values(old, given)
    limits = new.limits
    if limits.batch_bytes > max(old.limits.batch_bytes, limits.frame_bytes // 2):
        raise SettingsError(
            "limits.batch_bytes may be at most half of limits.frame_bytes; raise that, too"
        )
    return new


def _refusal(name: str, old: Any, new: Any) -> str:
    if name in FIXED:
        return f"{FIXED[name]}; restore a backup into a new cluster instead"
    if name in ONLY_UP and new < old:
        return f"{ONLY_UP[name]}; keep it or raise it"
    if name in _PAYLOADS and new > max(old, MAX_BYTES):
        return f"clients could not receive the replies; give at most {MAX_BYTES // MIB}MiB"
    if name == "limits.batch_keys" and new < min(old, MIN_BATCH_KEYS):
        return f"the clients' batches would be refused; give at least {MIN_BATCH_KEYS}"
    return ""


def weakenings(old: Settings, new: Settings) -> Iterator[str]:
    """Yield a warning for each guarantee that is weaker with the `new` settings than with `old`."""
    levels = list(Durability.__members__)
    for name, (before, after) in differences(old, new).items():
        risk = _RISKS_OF_LESS.get(name, "") if after < before else ""
        if name == "r" and after < before and new.r + new.w <= new.n:
            risk = "a read can miss an acknowledged write"
        elif name == "durability" and levels.index(after) < levels.index(before):
            event = "a power loss" if Durability[after].survives_process else "a crash"
            risk = f"{event} can lose acknowledged writes"
        elif name == "redis_consistency" and before == STRICT:
            risk = "Redis clients can see half of a transaction, and pipelines out of order"
        elif name == "times.sync_s" and after > before and new.durability != "synced":
            risk = "a power loss can lose more acknowledged writes"
        elif name == "times.tick_s" and after > max(before, new.times.sync_s):
            if new.durability != "synced":
                risk = "the log is synced only once per tick, so a power loss can lose more writes"
        elif name in _PAYLOADS[:2] and after > max(before, SAFE_BYTES):
            risk = "the siblings of a key can become too large to read"
        if risk:
            yield f"with {name}={after} instead of {before}, {risk}"


def steps(running: Collection[Settings], wanted: Settings) -> list[Settings]:
    """Split a change of settings into safe steps. Return the settings for each rolling restart."""
    # Time-outs must rise gradually: until a node restarts, it relies on its old
    # `max_message_lifetime_s` to decide when tombstones can be removed (rule joint-removal).
    found = [_next_step(running, wanted)]
    while found[-1] != wanted:
        if len(found) == MAX_STEPS:
            raise SettingsError(
                f"times.timeout_max_s and times.linger_s would need more than {MAX_STEPS} rolling"
                " restarts to rise that far; stop the cluster and start it with the new values"
            )
        found.append(_next_step(found[-1:], wanted))
    return found


def _next_step(running: Collection[Settings], wanted: Settings) -> Settings:
    times, goal = [one.times for one in running], wanted.times
    allowed_s = min(one.max_message_lifetime_s - DRIFT_SHARE * one.timeout_max_s for one in times)
    most_s, linger_s = max(one.timeout_max_s for one in times), max(one.linger_s for one in times)
    most_s = min(goal.timeout_max_s, max(most_s, round(allowed_s - 2 * linger_s, 6)))
    linger_s = min(goal.linger_s, max(linger_s, round((allowed_s - most_s) / 2, 6)))
    usual_s = min(goal.timeout_s, most_s)
    step = replace(goal, timeout_s=usual_s, timeout_max_s=most_s, linger_s=linger_s)
    return replace(wanted, times=step)


def how_to_allow(limit: str, size: int = 0) -> str:
    """Return advice for an error message: how to raise the setting `limits.<limit>` to `size`."""
    if size > (most := 65_535 if limit == "key_bytes" else MAX_BYTES):
        return f"make it smaller, because limits.{limit} can be raised only to {most:,}"
    value = f"{-(-size // MIB)}MiB" if size > MIB else size or "N"
    when = " once all nodes are up" * (size > SAFE_BYTES)  # `frame_bytes` must rise too
    return f"raise the limit with `dynamo-ray settings limits.{limit}={value}`{when}"
