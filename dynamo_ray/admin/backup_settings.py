"""Reads the settings that a backup records, and finds those that a restore's target lacks."""

import asyncio
import json
from collections.abc import Mapping
from contextlib import closing, suppress
from typing import Any

from dynamo_ray.admin.status import Status, connect_to, members_in, status_from
from dynamo_ray.core.membership.membership import MemberRecord
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.kinds import STATUS, STATUS_SUMMARY, STATUSED
from dynamo_ray.core.setting_changes import FIXED, ONLY_UP, RATE_LIMITS, flat
from dynamo_ray.core.settings import Durability, Settings
from dynamo_ray.storage.archive import Backup
from dynamo_ray.wire.errors import CallError, WireError
from dynamo_ray.wire.keys import Credentials
from dynamo_ray.wire.options import Options

ANSWER_S = 3.0
REDIS_PORT, ENCRYPTED = "redis_port", "encrypted"
# For these and all limits, a higher value gives all that a lower one does.
AT_LEAST = {"n", "r", "w", "times.grace_s", ENCRYPTED, *ONLY_UP}

# {setting: {"original": its value in the backup's cluster, "target": its value here}}
LackingSettings = dict[str, dict[str, Any]]


async def status_of(placement: Placement, credentials: Credentials) -> Status:
    """Return the cluster's status, with more patience for busy members than `status` has."""

    async def ask(record: MemberRecord) -> tuple[str, dict[str, Any] | None]:
        with suppress(WireError, CallError):
            with closing(await connect_to(record, credentials, Options(connect_s=ANSWER_S))) as one:
                kind, fields = await one.request(STATUS, (STATUS_SUMMARY,), ANSWER_S)
            if kind == STATUSED:
                return record.name, json.loads(fields[0])
        return record.name, None

    answers = await asyncio.gather(*map(ask, members_in(placement.view)))
    return status_from(placement, dict(answers))[0]


def settings_in_use(settings: Settings, status: Status) -> dict[str, Any]:
    """Return a cluster's settings by name, without those that no member has reported."""
    found = flat(settings)
    for node in status.nodes:  # the rate limits change without a new config
        found |= {name: node.rate_limits[name] for name in RATE_LIMITS if name in node.rate_limits}
    if any(node.pid for node in status.nodes):
        found[ENCRYPTED] = status.encrypted
    if any(one["state"] == "up" for one in status.coordinators):
        found[REDIS_PORT] = status.redis.port
    return found


def lacking_settings(backup: Backup, target: Mapping[str, Any]) -> LackingSettings:
    origin = backup.origin
    original = {"n": origin.n, "r": origin.r, "w": origin.w} | backup.settings
    return {
        name: {"original": original[name], "target": value}
        for name, value in target.items()
        if original.get(name) is not None and _lacks(name, original[name], value)
    }


def _lacks(name: str, original: Any, target: Any) -> bool:
    if name == "durability":
        levels = list(Durability.__members__)
        return original not in levels[: levels.index(target) + 1]
    if name in AT_LEAST or name.startswith("limits."):
        return isinstance(original, int | float) and bool(target < original)
    return name != "partitions" and bool(target != original)


def settings_advice(lacking: LackingSettings, cluster: str) -> str:
    """Return a sentence on the settings that `cluster` lacks and how it gets them, or ""."""
    if not lacking:
        return ""
    wanted = {name: one["original"] for name, one in lacking.items()}
    told = [f"{name}={wanted[name]} (here {x['target'] or 'off'})" for name, x in lacking.items()]
    fixed = [name for name in wanted if name in FIXED]
    if "n" in wanted and wanted.get("r", 0) > lacking["n"]["target"]:
        fixed.append("r")
    changes = [f"{x}={wanted[x]}" for x in wanted if x not in (*fixed, REDIS_PORT, ENCRYPTED)]
    steps = [
        changes and f"run `dynamo-ray settings -c {cluster} {' '.join(changes)}`",
        REDIS_PORT in wanted and f"run `dynamo-ray redis -c {cluster} --port {wanted[REDIS_PORT]}`",
        ENCRYPTED in wanted and "start the cluster again with --encrypt",
        fixed and f"create a new cluster for {', '.join(fixed)}",
    ]
    return (
        f"the backup was made with settings that {cluster} lacks: {', '.join(told)}; if you need"
        f" them, {', and '.join(str(step) for step in steps if step)}"
    )
