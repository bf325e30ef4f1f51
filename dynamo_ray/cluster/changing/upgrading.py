"""Rolling upgrade of a running cluster to another release or encryption mode."""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from dynamo_ray import actors
from dynamo_ray.actors.ray_cluster.signal_shield import uninterrupted
from dynamo_ray.cluster.add_ons import PORTS
from dynamo_ray.cluster.directory import keep_encryption, save_anywhere
from dynamo_ray.cluster.starting.start_arguments import check_encrypt, encryption_mode
from dynamo_ray.core.membership.health import Problem
from dynamo_ray.core.membership.membership import NODE_ROLE
from dynamo_ray.core.membership.rolling import (
    INTERRUPTED,
    TEMP_COORDINATOR,
    HealthWait,
    MemberState,
    blocking_problems,
    failures,
    lasting_problems,
    must_await_clients,
    release_name,
    restart_group,
    restart_order,
    risks,
    sole_blockers,
    with_other_level,
    with_other_tls,
)
from dynamo_ray.core.release import OWN, PROTOCOL, VERSION, Release
from dynamo_ray.core.settings import SettingsError
from dynamo_ray.errors import BadRequestError, DataDirectoryError, StepFailedError, steps
from dynamo_ray.profiles.files import CONFIG_FILE, save_addresses

if TYPE_CHECKING:
    from dynamo_ray.actors.upgrading.rolling_restart import ObservedCluster

POLL_S = 0.3
# How long to wait for transient problems to clear before the first restart.
SETTLE_S = 20.0
# The pause between coordinator restarts. Clients refresh their list of coordinators every 5 s.
DETECT_S = 8.0
# How long a restarted member may go without answering or making progress in its recovery.
RESTART_S = 180.0
_log = logging.getLogger("dynamo_ray.upgrade")


@dataclass(frozen=True, slots=True)
class Upgrade:
    """The plan for a rolling upgrade: the members' current state, and which ones to restart.

    - `turns`: the names of the members to restart, in order
    - `hindrances`: the reasons, if any, why no member can safely be stopped now
    - `risks`: warnings about what may fail during the upgrade
    - `encrypt`: the new encryption mode, or None for no change
    - `ends`: an extra coordinator that an interrupted upgrade left running, and that must stop
    """

    version: str
    members: tuple[MemberState, ...]
    turns: tuple[str, ...]
    hindrances: tuple[str, ...] = ()
    risks: tuple[str, ...] = ()
    encrypt: str | None = None
    ends: tuple[str, ...] = ()


def plan(cluster: str, everybody: bool = False, encrypt: str | None = None) -> Upgrade:
    """Check that a cluster can be upgraded to this program's release, and return the plan.

    With `everybody`, the plan also restarts members that are up to date. `encrypt` is the new
    encryption mode; None or "" means no change. Raises BadRequestError if the release is missing on
    a machine, OtherReleaseError if a member runs neither this release nor the previous one, and
    SettingsError if a machine cannot use the encryption mode.
    """
    if encrypt is not None:
        check_encrypt(encrypt)
        encrypt = encryption_mode(encrypt) if encrypt else None
    observed = actors.rolling_restart.observe(cluster)
    members = actors.rolling_restart.with_installed(observed)
    check_installed(members)
    if encrypt:
        _check_encrypted(observed, encrypt)
    waiting = _turns(members, encrypt, _forced(observed, everybody))
    blockers = tuple(one.text for one in _blockers(observed))
    ends = (TEMP_COORDINATOR,) if observed.substitute else ()
    return Upgrade(VERSION, members, waiting, blockers, risks_of(observed, waiting), encrypt, ends)


def _forced(observed: ObservedCluster, everybody: bool) -> set[str]:
    """Return the members that restart even if they run this release."""
    return {one.name for one in observed.members if everybody}


def _blockers(observed: ObservedCluster) -> list[Problem]:
    return blocking_problems(observed.described, observed.moving, observed.place.config.settings.n)


def risks_of(observed: ObservedCluster, restarting: Collection[str]) -> tuple[str, ...]:
    """Return warnings about the requests that will fail while these members restart."""
    nodes = {one.name for one in observed.members if one.role == NODE_ROLE}
    if nodes.isdisjoint(restarting):
        return ()
    settings = observed.place.config.settings
    return tuple(risks(len(nodes), settings.n, settings.r, settings.w))


def _turns(
    members: tuple[MemberState, ...], encrypt: str | None, also: set[str]
) -> tuple[str, ...]:
    otherwise = set() if encrypt is None else with_other_tls(members, encrypt)
    return restart_order(members, VERSION, also | otherwise | with_other_level(members, PROTOCOL))


def _group(
    observed: ObservedCluster, waiting: Sequence[str], proven: Collection[str]
) -> tuple[str, ...]:
    members = [*map(observed.member, waiting)]
    return restart_group(members, observed.ring, observed.place.view, proven) if waiting else ()


def _is_group(observed: ObservedCluster, names: tuple[str, ...]) -> bool:
    return _group(observed, names, {one.role for one in observed.members}) == names


def check_installed(members: tuple[MemberState, ...]) -> None:
    """Raise an error unless each member can restart with this release, beside the others."""
    problems: dict[str, str] = {}
    for one in members:
        if one.level:  # the lookup of the cluster has asked only one member
            actors.fleet.cluster_info.check_cluster_release(Release(one.runs, one.level))
        if one.machine and (one.installed, one.installed_level) != OWN:
            found = release_name(one.installed, one.installed_level, OWN)
            if found != one.installed:
                found += f" instead of protocol {PROTOCOL}"
            problems.setdefault(one.machine, f"found {found}" if found else one.problem)
    if problems:
        raise BadRequestError(
            f"dynamo-ray {VERSION} is not installed on every machine ({_by_machine(problems)});"
            " install it in the Python environment that Ray uses, and run the command again"
        )


def _check_encrypted(observed: ObservedCluster, encrypt: str) -> None:
    """Raise an error if any member or machine cannot use the encryption mode `encrypt`."""
    for add_on in PORTS:
        add_on.check_encryption(observed.place.config.cluster_id, encrypt)
    problems = actors.rolling_restart.encryption_problems(observed, encrypt)
    if len(problems) == 1 == len({one.machine for one in observed.members if one.machine}):
        raise SettingsError(*problems.values())
    if problems:
        raise SettingsError(
            f"not every machine can use the encryption mode {encrypt!r} ({_by_machine(problems)});"
            " fix those machines, and run the upgrade again"
        )


def _by_machine(problems: dict[str, str]) -> str:
    return "; ".join(f"{machine}: {problem}" for machine, problem in sorted(problems.items()))


def execute(
    cluster: str, timeout_s: float, everybody: bool = False, encrypt: str | None = None
) -> None:
    """Restart the members whose release, protocol or TLS mode is outdated, in turn.

    With `everybody`, restart all members. Raises UnavailableError if the upgrade cannot begin, and
    TimeoutError if a member does not come back or the cluster does not become healthy in time.
    """
    with actors.rolling_restart.upgrade_lock(cluster):
        forced = _forced(actors.rolling_restart.observe(cluster), everybody)
        Rollout(cluster, timeout_s, encrypt).run(forced)


class Rollout:
    """A rolling restart, run under the upgrade lock. `task` names the operation in messages."""

    def __init__(
        self, cluster: str, timeout_s: float, encrypt: str | None = None, task: str = "upgrade"
    ) -> None:
        self._task = task
        self._cluster = cluster
        self._timeout_s = timeout_s
        self._encrypt = encrypt
        self._target = VERSION
        if encrypt is not None:
            self._target += ", with TLS" if encrypt else ", without TLS"
        self._forced: set[str] = set()  # members to restart even if they are up to date
        self._done = 0
        self._proven: set[str] = set()  # the roles of the members that have come back
        self._lasting: set[tuple[str, str]] = set()  # the outages from before the first restart

    def run(self, forced: Collection[str]) -> None:
        self._forced = set(forced)
        observed, waiting, group = self._next()
        self._save(observed, waiting)
        unnoticed = 0  # the coordinators whose return clients may not know of
        while group:
            before, members = observed.described, [*map(observed.member, group)]
            down_s = self._restart(observed, members)
            left = len(waiting) - len(group)
            progress = f"{self._done} of {self._done + left}"
            if members[0].role != NODE_ROLE and left:
                unnoticed += len(group)
                if must_await_clients(unnoticed, observed.ring, observed.place.view):
                    time.sleep(DETECT_S)
                    unnoticed = 0
            observed, waiting, group = self._next()
            failed = failures(before, observed.described)
            result = f"{'its group' if members[1:] else 'it'} was down for {down_s:.1f} s"
            if failed is not None:
                result += f", and {failed} requests failed" if failed else ", and no request failed"
            for member in members:
                _log.info("%s runs %s, %s; %s", member.name, self._target, progress, result)
        if observed.substitute:
            time.sleep(DETECT_S)
            actors.rolling_restart.stop_substitute(observed)
            _log.info("the temporary coordinator %s has stopped", TEMP_COORDINATOR)
            observed = self._next()[0]  # the nodes compare after a coordinator has ended
        if self._done:
            actors.rolling_restart.restart_keeper_actor(self._cluster)
        config = observed.place.config
        save_addresses(config.name, config.cluster_id, observed.place.addresses)

    def restart_if_frozen(self, name: str) -> None:
        """Kill a member if it serves nobody, whatever the cluster's health. Await its return."""
        observed = actors.rolling_restart.observe(self._cluster)
        if not actors.rolling_restart.frozen(observed, [name]):
            return self.run([name])
        _log.info("%s does not answer, and is killed", name)
        actors.rolling_restart.kill_frozen(observed, name)
        steps.note("killed", name)
        self._wait_for(member := observed.member(name), member.encrypt, None)
        _log.info("%s is back", name)

    def _save(self, observed: ObservedCluster, waiting: Sequence[str]) -> None:
        """Save the requested encryption mode in CLUSTER.json, for later starts of the cluster.

        Does nothing if no mode was requested. Also does nothing if no members are `waiting` to
        restart, because the rollout then changes nothing.
        """
        if waiting and self._encrypt is not None:
            _save_encryption(observed, self._encrypt)

    def _observe(self) -> tuple[ObservedCluster, set[str]]:
        """Return (the cluster's current status, the members to restart even if up to date)."""
        return actors.rolling_restart.observe(self._cluster), self._forced

    def _next(self) -> tuple[ObservedCluster, tuple[str, ...], tuple[str, ...]]:
        """Wait until members may stop; return (cluster status, all to restart, the next group)."""
        limit_s = self._timeout_s if self._done else SETTLE_S
        wait, last_reason = HealthWait(limit_s, time.monotonic()), ""
        while True:
            observed, also = self._observe()
            waiting = _turns(observed.members, self._encrypt, also)
            found = _blockers(observed)
            reasons = [one.text for one in found]
            if not self._done:
                self._lasting = lasting_problems(found, waiting)
            elif not waiting and not observed.substitute:
                if self._lasting & lasting_problems(found, ()):
                    return observed, (), ()  # all are back, and waiting would bring no health
            if not reasons or any(one.state in INTERRUPTED for one in observed.members):
                return observed, waiting, _group(observed, waiting, self._proven)
            if wait.is_over(found, time.monotonic()):
                is_group = partial(_is_group, observed)
                if broken := sole_blockers(observed.described, observed.moving, waiting, is_group):
                    return observed, waiting, broken
                why = "; ".join(reasons)
                if not self._done:
                    why = f"no member may be stopped now: {why}; fix that, and try again"
                    if any(one.kind in ("memory", "disk") for one in found):
                        why += " (`dynamo-ray status` says how to make room)"
                    raise StepFailedError(why, len(observed.members))
                raise TimeoutError(
                    f"the {self._task} stopped because cluster {self._cluster!r} is still"
                    f" unhealthy after {limit_s:g} s ({why}); fix that, then run the same"
                    f" {self._task} again to continue"
                )
            if reasons[0] != last_reason:
                last_reason = reasons[0]
                _log.debug("%s", last_reason)
            time.sleep(POLL_S)

    def _restart(self, observed: ObservedCluster, group: list[MemberState]) -> float:
        """Restart members together, wait until all are back, and return the seconds it took."""
        modes = {one: one.encrypt if self._encrypt is None else self._encrypt for one in group}
        if [one for one in observed.members if one.role != NODE_ROLE] == group[:1]:
            _log.info(
                "the temporary coordinator %s serves while %s restarts",
                TEMP_COORDINATOR,
                group[0].name,
            )
            if observed.substitute != "up":
                actors.rolling_restart.start_substitute(observed, modes[group[0]])
            time.sleep(DETECT_S)
        for member in group:
            _log.info("%s is restarting with %s", member.name, self._target)
        began = time.monotonic()
        pending = [member.name for member in group]
        try:
            uninterrupted(_restart_together, observed, modes)  # Ctrl-C could leave members stopped
            for member, encrypt in modes.items():
                self._wait_for(member, encrypt, observed.described[member.name].get("pid"))
                steps.note("restarted", pending.pop(0))
                self._done += 1
                self._forced.discard(member.name)
                self._proven.add(member.role)
        except Exception:
            steps.note("began to restart", *pending)
            raise
        return time.monotonic() - began

    def _wait_for(self, member: MemberState, encrypt: str, old_pid: int | None) -> None:
        progress_at = time.monotonic()
        recovery = None
        while True:
            status = actors.rolling_restart.describe(self._cluster, member)
            is_new = status["state"] == "up" and status["pid"] != old_pid
            runs = status.get("runs"), status.get("level")
            if is_new and runs == OWN and status.get("encrypt") == encrypt:
                return
            now = time.monotonic()
            if status.get("recovery") != recovery:
                recovery, progress_at = status.get("recovery"), now
            if now > progress_at + min(RESTART_S, self._timeout_s):
                why = status.get("problem") or f"it is {status['state']}"
                raise TimeoutError(
                    f"the {self._task} stopped because {member.name} did not come back with"
                    f" {self._target} after its restart ({why}); fix that, then run the same"
                    f" {self._task} again to continue"
                )
            time.sleep(POLL_S)


def _restart_together(observed: ObservedCluster, modes: dict[MemberState, str]) -> None:
    """Restart each member with its encryption mode. An error at one leaves no other stopped."""
    restart = actors.rolling_restart.restart
    with ThreadPoolExecutor(len(modes)) as threads:
        results = [threads.submit(restart, observed, *one) for one in modes.items()]
    for result in results:
        result.result()


def _save_encryption(observed: ObservedCluster, encrypt: str) -> None:
    folder = actors.rolling_restart.folder_of(observed)
    if why := save_anywhere([folder], keep_encryption, observed.place.config.cluster_id, encrypt):
        raise DataDirectoryError(
            f"the next start would undo the change, because {folder / CONFIG_FILE} could not be"
            f" saved ({why}); repeat the command on the machine where the cluster was started"
        )
    steps.note("saved the encryption mode for later starts")


def upgrade(
    cluster: str,
    dry_run: bool,
    timeout_s: float,
    everybody: bool = False,
    encrypt: str | None = None,
) -> Upgrade:
    upgrade_plan = plan(cluster, everybody, encrypt)
    if (upgrade_plan.turns or upgrade_plan.ends) and not dry_run:
        execute(cluster, timeout_s, everybody, upgrade_plan.encrypt)
    return upgrade_plan
