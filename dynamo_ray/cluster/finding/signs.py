"""Gathers the signs of whether a cluster runs (core/cluster_state.py), the quick ones first."""

from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from dynamo_ray import actors
from dynamo_ray.actors.ray_cluster import address_lookup, local_ray
from dynamo_ray.actors.ray_cluster.process_state import is_connected
from dynamo_ray.cluster.finding.ports import any_listening, is_on_this_machine
from dynamo_ray.core.cluster_state import TABLE, InRay, Record, Row, Signs, State, state_of
from dynamo_ray.profiles.files import Profile, is_founded, load_profile, load_stopped
from dynamo_ray.profiles.locks import StartStopLock, is_held, under_way
from dynamo_ray.profiles.lookup import data_dir_of, known_clusters
from dynamo_ray.profiles.other_machines import other_machine


@dataclass(frozen=True)
class Seen:
    """The signs of a cluster, and where they were found.

    `record` is its profile, or else the record of its last start or stop. `ray_address` is that of
    the Ray cluster that has answered, if any.
    """

    name: str
    signs: Signs
    record: Profile | None = None
    ray_address: str = ""

    @cached_property
    def state(self) -> State:
        return state_of(self.signs)

    @property
    def does(self) -> Row:
        return TABLE[self.state]

    @property
    def is_stopped(self) -> bool:
        return self.state in (State.STOPPED, State.FOUNDING)

    @property
    def profile(self) -> Profile | None:
        """The record that leads to whatever runs, or None if there is nothing or no such record."""
        signs = self.signs
        if self.is_stopped or self.state is signs.command:
            return None
        is_in_ray = signs.in_ray in (InRay.REMAINS, InRay.WAITING, InRay.SERVING)
        is_current = signs.record is not Record.STOPPED or signs.is_launched_ray_alive or is_in_ray
        return self.record if is_current else None

    def with_ray(self, ray_address: str | None = None) -> Seen:
        """Add what Ray has of the cluster. Takes seconds, unless this process has joined it."""
        if self.record is None:
            return self
        if is_connected():
            from dynamo_ray.actors.ray_cluster import attaching

            ids, joined = actors.fleet.lookup.ids_on_roster(self.name), attaching.ray_address()
            if self.record.cluster_id in ids or joined == self.record.ray_address:
                is_other = bool(ids - {self.record.cluster_id})
                found = InRay.NOTHING if is_other else actors.fleet.lookup.presence(self.name)
                return replace(self, signs=replace(self.signs, in_ray=found), ray_address=joined)
        search = address_lookup.search(self.record, ray_address)
        signs = replace(self.signs, in_ray=search.in_ray)
        return Seen(self.name, signs, search.profile or self.record, search.ray_address)

    def confirmed(self, ray_address: str | None = None) -> Seen:
        """Ask Ray too if all other signs say that the cluster is stopped: it may be restarting."""
        return self.with_ray(ray_address) if self.is_stopped else self


def look(name: str, folder: Path | None = None, sees_commands: bool = True) -> Seen:
    """Return the signs that need neither Ray nor a member. `folder` is the data directory."""
    profile = load_profile(name)
    record = profile or load_stopped(name)
    if profile:
        kind = Record.RUNNING
    elif record and record.is_unfinished:
        kind = Record.STARTING
    else:
        kind = Record.STOPPED if folder or name in known_clusters() else Record.NONE
    folder = folder or data_dir_of(name)
    signs = replace(
        members_signs(name, kind, record, folder),
        is_founded=is_founded(folder),
        command=_command(under_way().get(name)) if sees_commands else None,
        has_launched_ray=bool(record and record.ray.get("started_here")),
        is_launched_ray_alive=bool(record and has_ray(record)),
    )
    return Seen(name, signs, record)


def members_signs(
    name: str, kind: Record, record: Profile | None, folder: Path | None = None
) -> Signs:
    """Return what locks, leases and ports show of the members' processes."""
    started = record if kind in (Record.RUNNING, Record.STARTING) else None
    is_locked = any(is_held(one) for one in (folder, started and started.data_dir) if one)
    signs = Signs(kind, has_lease_elsewhere=bool(other_machine(name, folder)), is_held=is_locked)
    if started is None or is_locked:
        return signs
    # Members on other machines may have restarted on other ports, so a closed port proves nothing.
    is_open = not is_on_this_machine(started) or any_listening(started.addresses)
    return replace(signs, may_listen=is_open)


def has_ray(profile: Profile) -> bool:
    return bool(profile.ray.get("started_here")) and is_alive(profile.ray)


def is_alive(instance: dict[str, Any]) -> bool:
    folder = str(instance.get("temp_dir", "")).encode()  # guards against reused pids
    for command in map(local_ray.command_of, instance.get("pids", ()) if folder else ()):
        program, *_ = command.split(b"\0" if b"\0" in command else None) or [b""]
        if folder in command and program.endswith(b"/raylet"):
            return True
    return False


def _command(holder: StartStopLock | None) -> State | None:
    if holder is None or holder.is_own:
        return None
    return State.STOPPING if holder.is_stop else State.STARTING
