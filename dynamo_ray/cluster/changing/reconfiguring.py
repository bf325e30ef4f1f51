"""Restarts members in turn without upgrading them, for example to change the settings.

A member restarts with its original arguments, which include the settings. So to change
settings, each member gets new ones. The allowed changes are in core/setting_changes.py. The rate
limits change in place (actors/ray_state/rate_limits.py). So does the memory limit, and in an
outage, when no member may stop, so do the settings that errors advise to change
(actors/ray_state/live_settings.py).
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from dynamo_ray import actors
from dynamo_ray.actors.ray_state import live_settings, rate_limits
from dynamo_ray.cluster.changing import upgrading
from dynamo_ray.cluster.directory import (
    folders_of,
    keep_config,
    keep_node_memory,
    keep_rate_limits,
    save_anywhere,
)
from dynamo_ray.cluster.starting.start_arguments import check_memory
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.rolling import GONE, INTERRUPTED, group_limit, outage_of
from dynamo_ray.core.node.room import limit_objection
from dynamo_ray.core.release import OWN
from dynamo_ray.core.setting_changes import (
    NODE_MEMORY,
    changed,
    differences,
    flat,
    needing_restart,
    rate_limits_of,
    steps,
    weakenings,
    with_values,
)
from dynamo_ray.core.settings import Settings, SettingsError
from dynamo_ray.errors import BadRequestError, DataDirectoryError, StepFailedError
from dynamo_ray.errors.steps import note
from dynamo_ray.profiles.files import CONFIG_FILE

if TYPE_CHECKING:
    from dynamo_ray.actors.upgrading.rolling_restart import ObservedCluster

ADOPT_POLL_S = 0.1
ADOPT_S = 10.0
_log = logging.getLogger("dynamo_ray.upgrade")


@dataclass(frozen=True, slots=True)
class Restart:
    """The plan for a rolling restart.

    - `members`: the names of the members to restart, in order
    - `changes`: the old and the new value of each setting that changes
    - `rounds`: how many times each member restarts
    - `risks`: warnings about what may fail during the restart or after the change
    """

    members: tuple[str, ...]
    changes: dict[str, tuple[Any, Any]]
    rounds: int
    risks: tuple[str, ...]


def current(cluster: str) -> tuple[dict[str, Any], list[str]]:
    """Return the cluster's newest settings, and the members that still run with earlier ones."""
    observed = actors.rolling_restart.observe(cluster)
    return flat(observed.place.config.settings), sorted(observed.outdated)


def restart(cluster: str, names: Sequence[str] | None, dry_run: bool, wait_s: float) -> Restart:
    """Restart the members `names`, or all if it is None, in turn. Return the plan."""
    observed = actors.rolling_restart.observe(cluster)
    known = [one.name for one in observed.members]
    for name in names or ():
        if name not in known:
            raise BadRequestError(
                f"cluster {cluster!r} has no member {name!r}; choose from {', '.join(known)},"
                " or name no member to restart all"
            )
    members = _to_restart(observed, set(known if names is None else names))
    frozen = actors.rolling_restart.frozen(observed, names or ())
    rest = [name for name in members if name not in frozen]
    if not dry_run:
        with actors.rolling_restart.upgrade_lock(cluster):
            rollout = upgrading.Rollout(cluster, wait_s, task="restart")
            for name in frozen:  # in turn, since the others may wake meanwhile
                rollout.restart_if_frozen(name)
            if rest or not frozen:
                rollout.run(rest)
    killed = (f"{name} does not answer, so it is killed, as in a crash" for name in frozen)
    return Restart((*frozen, *rest), {}, 1, (*killed, *upgrading.risks_of(observed, rest)))


def change(
    cluster: str, given: Mapping[str, Any], force: bool, dry_run: bool, wait_s: float
) -> Restart:
    """Apply new settings (`given`) to a cluster with rolling restarts; return the restart plan."""
    if NODE_MEMORY in given:
        check_memory(memory := given[NODE_MEMORY])
        rest = {name: one for name, one in given.items() if name != NODE_MEMORY}
        plan = change(cluster, rest, force, True, wait_s) if rest else Restart((), {}, 0, ())
        changes, risks = _change_memory(cluster, memory, force, dry_run)
        if rest and not dry_run:  # second, because restarts wait until the nodes have room
            plan = change(cluster, rest, force, dry_run, wait_s)
        return replace(plan, changes=plan.changes | changes, risks=plan.risks + risks)
    rates = rate_limits_of(given)
    if rates and rates == flat(given):
        return Restart((), _change_rate_limits(cluster, rates, dry_run), 0, ())
    if dry_run:
        return _plan(actors.rolling_restart.observe(cluster), given, force)[0]
    with actors.rolling_restart.upgrade_lock(cluster):
        observed = actors.rolling_restart.observe(cluster)
        plan, rounds = _plan(observed, given, force)
        if rates:
            _change_rate_limits(cluster, rates, dry_run)
        config = _with_rate_limits(observed.place.config, rounds[-1])
        if not plan.rounds:
            _change_in_place(observed, config.with_settings(rounds[-1]))
            return plan
        for number, settings in enumerate(rounds, 1):
            if len(rounds) > 1:
                _log.info("round %d of %d", number, len(rounds))
            config = config.with_settings(settings)
            _SettingsRollout(config, wait_s).run(())
    if plan.members:
        time.sleep(upgrading.DETECT_S)  # until connected clients have fetched the new settings
    return plan


def _change_in_place(observed: ObservedCluster, config: ClusterConfig) -> None:
    if not observed.aiming_at(config).outdated:
        return
    # An absent member may have the next revision, from a change that was interrupted.
    config = replace(config, revision=config.revision + 1)
    _save(observed, keep_config, config)
    live_settings.write_config(config)
    actors.fleet.announcing.announce_settings(config.name)
    up = [one for one in observed.members if one.state == "up"]
    deadline = time.monotonic() + ADOPT_S
    while up and time.monotonic() < deadline:  # one that fails meanwhile gets it on its return
        status = actors.rolling_restart.describe(config.name, up[-1])
        if status.get("charter", {}).get("revision") == config.revision:
            up.pop()
        else:
            time.sleep(ADOPT_POLL_S)
    time.sleep(upgrading.DETECT_S)  # until connected clients have fetched the new settings


def _change_memory(
    cluster: str, memory: str, force: bool, dry_run: bool
) -> tuple[dict[str, tuple[Any, Any]], tuple[str, ...]]:
    """Change the nodes' memory limit in any state. Return its old and new value, and the risks."""
    if not memory:
        raise SettingsError(f"{NODE_MEMORY} is empty; give a size or a share, like 2GB or 50%")
    observed = actors.rolling_restart.observe(cluster)
    if (risk := limit_objection(observed.described, memory)) and not force:
        raise SettingsError(
            f"{risk}, or delete keys first, or to accept that, add --force (force=True)"
        )
    cluster_id = observed.place.config.cluster_id
    before = live_settings.read(cluster_id).node_memory or observed.place.node_memory
    if not dry_run:
        # The nodes get it first, because an upgrade that holds the lock may be waiting for room.
        live_settings.write_memory(cluster_id, memory)
        note("changed", f"{NODE_MEMORY} in the running nodes")
        actors.fleet.announcing.announce_settings(cluster)
        with actors.rolling_restart.upgrade_lock(cluster):
            _save(observed, keep_node_memory, cluster_id, memory)
    changes = {} if memory == before else {NODE_MEMORY: (before or "default", memory)}
    return changes, (risk,) if risk else ()


def _save(observed: ObservedCluster, keep: Callable[..., bool], *values: Any) -> None:
    folder = actors.rolling_restart.folder_of(observed)
    if why := save_anywhere([folder], keep, *values):
        raise DataDirectoryError(
            f"the settings cannot be saved in {folder / CONFIG_FILE}, because {why};"
            " run the command on the machine where the cluster was started"
        )
    note("saved the new settings for later starts")


def _change_rate_limits(
    cluster: str, rates: Mapping[str, int], dry_run: bool
) -> dict[str, tuple[Any, Any]]:
    """Change rate limits whatever the cluster's state, and return their old and new values."""
    config = rate_limits.applied_to(actors.fleet.lookup.locate(cluster).config)
    changes = differences(config.settings, changed(config.settings, rates))
    if dry_run:
        return changes
    rate_limits.write(config.cluster_id, rates)
    note("changed", *rates)
    actors.fleet.announcing.announce_settings(cluster)
    folders = folders_of(cluster, actors.fleet.lookup.survey(cluster)[1])
    if why := save_anywhere(folders, keep_rate_limits, config.cluster_id, rates):
        raise DataDirectoryError(
            f"the new limits apply only until the cluster stops, because {CONFIG_FILE} could not be"
            f" saved ({why}); repeat the command on the machine where the cluster was started"
        )
    return changes


def _with_rate_limits(config: ClusterConfig, source: Settings) -> ClusterConfig:
    return replace(config, settings=with_values(config.settings, rate_limits_of(source)))


def _plan(
    observed: ObservedCluster, given: Mapping[str, Any], force: bool
) -> tuple[Restart, list[Settings]]:
    config = observed.place.config
    wanted = changed(config.settings, given)
    weaker = tuple(weakenings(config.settings, wanted))
    if weaker and not force:
        raise SettingsError(f"{'; '.join(weaker)}; to accept that, add --force (force=True)")
    up = {one.name for one in observed.members if one.state == "up"}
    if old := sorted(up - observed.configs.keys()):
        raise BadRequestError(
            f"the release of {', '.join(old)} cannot change settings; run `dynamo-ray upgrade"
            " --all` first"
        )
    running = [config, *observed.configs.values()]
    fixed = sorted({name for one in running for name in needing_restart(one.settings, wanted)})
    at_once = group_limit(observed.ring)
    if not fixed and outage_of(observed.described, _without_machine(observed), at_once):
        _check_release(observed)
        return Restart((), differences(config.settings, wanted), 0, weaker), [wanted]
    # A silent member may be the only one that has the settings of an interrupted change.
    existing = {one.name for one in observed.members if one.state != GONE}
    if silent := sorted(existing - observed.configs.keys()):
        which = ", ".join(fixed) or "settings"
        why = f"no answer from {', '.join(silent)}; change {which} when all members are up"
        raise StepFailedError(why, len(existing), len(existing) - len(silent))
    rounds = steps([one.settings for one in observed.configs.values()], wanted)
    rates = rate_limits_of(config.settings)  # their change alone restarts nobody
    after = observed.aiming_at(config.with_settings(with_values(wanted, rates)))
    members = _to_restart(observed, after.outdated)
    risks = *weaker, *upgrading.risks_of(observed, members)
    return Restart(members, differences(config.settings, wanted), len(rounds), risks), rounds


def _without_machine(observed: ObservedCluster) -> list[str]:
    """Return the nodes that have no actor, and whose machines do not answer."""
    gone = {one.name for one in observed.members if one.state == GONE}
    nodes = observed.ring.members
    homes = {one.name: one.machine for one in nodes if one.name in gone and one.machine}
    there = (
        {one.name for one in actors.fleet.cluster_info.known_machines(observed.place)}
        if homes
        else ()
    )
    return [name for name, machine in homes.items() if machine not in there]


def _check_release(observed: ObservedCluster) -> None:
    members = observed.members
    if other := [o.name for o in members if o.runs and (o.runs, o.level) != OWN]:
        raise BadRequestError(
            f"the release of {', '.join(other)} differs from that of this program; run"
            " `dynamo-ray upgrade` first"
        )


def _to_restart(observed: ObservedCluster, names: set[str]) -> tuple[str, ...]:
    """Return the members to restart, in order: any whose restart was interrupted, then `names`.

    Raises BadRequestError if a member's running or installed release differs from this program's.
    """
    members = observed.members
    _check_release(observed)
    first = [one.name for one in members if one.state in INTERRUPTED]
    order = tuple(dict.fromkeys([*first, *(one.name for one in members if one.name in names)]))
    if order:
        upgrading.check_installed(actors.rolling_restart.with_installed(observed))
    return order


class _SettingsRollout(upgrading.Rollout):
    """A rolling restart that applies `config` to all members, including any added meanwhile."""

    def __init__(self, config: ClusterConfig, wait_s: float) -> None:
        super().__init__(config.name, wait_s, task="change of settings")
        self._config = config
        self._target = "the new settings"

    def _observe(self) -> tuple[ObservedCluster, set[str]]:
        observed = super()._observe()[0]
        # Another command may change the rate limits meanwhile.
        self._config = _with_rate_limits(self._config, observed.place.config.settings)
        observed = observed.aiming_at(self._config)
        return observed, observed.outdated

    def _save(self, observed: ObservedCluster, waiting: Sequence[str]) -> None:
        # Otherwise the next start could lower a limit that stored data already needs.
        _save(observed, keep_config, self._config)
