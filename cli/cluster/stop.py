"""The `stop` command, which also stops a Ray cluster that `start` has launched."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dynamo_ray.core.cluster_state import Act, Record, State
from dynamo_ray.errors import ClusterNotFoundError, DynamoError, OtherReleaseError
from dynamo_ray.profiles import stop_marks
from dynamo_ray.profiles.files import (
    Profile,
    existing_ray,
    last_record,
    remove_profile,
)
from dynamo_ray.profiles.locks import stopping, under_way
from dynamo_ray.profiles.lookup import (
    OtherClusterError,
    data_dir_of,
    is_kept,
    known_clusters,
    missing,
    nothing_runs,
)
from dynamo_ray.profiles.other_machines import check_not_elsewhere, is_out_of_reach, silent_machine
from dynamo_ray.profiles.ray_addresses import other_ray

from .. import render
from ..attach import announce_managed, attached_to, check_known, managed
from ..confirm import confirmed
from ..exits import CommandError, Exit
from ..monitor.status_warnings import lost_files
from ..options import JSON, NAME, Change, Target, flag

if TYPE_CHECKING:
    from dynamo_ray.cluster.finding.signs import Seen

# After these errors, the roster still names the members, and their actors can be told to stop.
NO_MEMBER = ClusterNotFoundError, OtherReleaseError


def stop(
    target: Target,
    change: Change,
    name: str | None = NAME,
    force: bool = flag("Stop even if that loses data, because nodes have lost their files."),
    as_json: bool = JSON,
) -> None:
    """Stop a cluster, and its Ray instance if `start` launched one. The data is kept."""
    from dynamo_ray.cluster.finding.running import clear_abandoned, clusters_sharing, is_connected
    from dynamo_ray.cluster.finding.signs import look

    try:
        choice = managed(target, name, default_name=_name_to_stop)
    except _NothingToStopError:
        return _report_stopped("", nothing_runs(), as_json)
    name = choice.name
    # With RAY_ADDRESS, this process joins that Ray below, and need not ask it before.
    seen = look(name) if existing_ray() else look(name).confirmed()
    profile, is_stopped = seen.profile, seen.does.stop is Act.NOTHING and not existing_ray()
    if is_stopped or (is_out_of_reach(name) and (profile or not existing_ray())):
        _check_is_here(name, profile)
    if is_stopped:
        return _stop_stopped(seen, change, as_json)
    if seen.state in (State.STARTING, State.STOPPING):
        raise ClusterNotFoundError(missing(name))
    instance = profile.ray if profile and profile.ray.get("started_here") else {}
    others = [one.name for one in clusters_sharing(name, instance)] if instance else []
    check_known(name, profile)  # before the user is asked
    if profile is None:
        try:
            _find_without_profile(name, bool(choice.token))
        except ClusterNotFoundError:
            if not is_connected() or (seen := seen.confirmed()).does.stop is not Act.NOTHING:
                raise
            return _stop_stopped(seen, change, as_json)
    elif other_ray(profile):  # refuse another cluster of that name before the user is asked
        with suppress(*NO_MEMBER):
            attached_to(name, profile)
    with suppress(*NO_MEMBER):  # without a profile, it asks the members
        announce_managed(name, profile)
    for warning in (losses := _lost_files(name, profile, force)):
        render.log(f"! {warning}", "yellow")
    plan = f"stop cluster {name}"
    if others:
        plan += f"; its Ray goes on for {', '.join(others)}"
    elif instance:
        plan += ", and the Ray that was started for it"
    if not confirmed(change, plan):
        return None
    with stopping(name):
        if profile and _has_started_since(profile):
            raise CommandError(
                Exit.REFUSED,
                f"a cluster {name!r} was started while you were asked, and is left alone; repeat"
                " the command to stop that one",
            )
        _stop(name, profile, instance, others)
    clear_abandoned()
    if losses and not as_json:
        return render.log(f"{name} is stopped; it has lost files, so you may have to restore it")
    return _report_stopped(
        name, f"{name} is stopped{_data_location(name)}", as_json, instance and not others
    )


class _NothingToStopError(Exception):
    """No cluster was named or runs, and several are stopped."""


def _name_to_stop() -> str:
    from dynamo_ray.cluster.finding.running import only_cluster, unfinished_clusters

    try:
        return only_cluster()
    except ClusterNotFoundError:
        if not (known := known_clusters()):
            raise
    left = unfinished_clusters() or known
    if len(left) > 1:
        raise _NothingToStopError
    return left[0]


def _check_is_here(name: str, profile: Profile | None) -> None:
    """Refuse a cluster that may run on another machine, whose processes cannot be seen here."""
    from dynamo_ray.cluster.finding.running import has_ray

    if profile and has_ray(profile):
        return
    if (holder := under_way().get(name)) and holder.host:
        raise CommandError(Exit.REFUSED, f"{holder}; stop it there")
    check_not_elsewhere(name)
    if host := silent_machine(name):
        raise CommandError(
            Exit.REFUSED,
            f"cluster {name!r} ran on machine {host}, and was killed or is paused there; stop it"
            f" there, or take it over with `dynamo-ray start {name}`",
        )


def _lost_files(name: str, profile: Profile | None, force: bool) -> list[str]:
    """Return the warnings of lost files. Without `force`, refuse a stop that would lose data."""
    from dynamo_ray.cluster.connecting import ConnectArguments
    from dynamo_ray.cluster.last_copies import check_can_stop, status_before_stop

    if profile is None:
        status = status_before_stop(ConnectArguments(name))
    else:
        arguments = ConnectArguments(None, ",".join(profile.addresses), profile.token)
        status = status_before_stop(arguments, profile.addresses)
    if not force:
        check_can_stop(status, "--force")
    return lost_files(status) if status else []


def _stop_stopped(seen: Seen, change: Change, as_json: bool) -> None:
    """Remove what is left of a cluster that does not run, and report success."""
    from dynamo_ray.cluster.finding import running

    name, left = seen.name, seen.record
    if not change.dry_run:
        if left and left.ray.get("started_here"):
            running.end(left.ray)
        if left and seen.signs.record is not Record.STOPPED:
            _keep_stopped(left)
        running.clear_abandoned()
        remove_profile(name)
    _report_stopped(name, f"{name} is stopped already{_data_location(name)}", as_json)


def _keep_stopped(profile: Profile) -> None:
    """Keep the members from coming back with the head of a Ray that could not be told to stop."""
    from dynamo_ray.cluster.finding.ports import is_on_this_machine

    if not profile.can_move:
        return
    is_marked = bool(profile.data_dir) and stop_marks.write(Path(profile.data_dir))
    if not (is_marked and is_on_this_machine(profile)):
        render.log(
            f"! if Ray's head at {profile.ray_address} comes back with its tables, it may restart"
            " the members; repeat this command then",
            "yellow",
        )


def _find_without_profile(name: str, has_token: bool) -> None:
    """Tie the command to the cluster in Ray. Refuse another user's, unless no member answers."""
    from dynamo_ray.cluster.finding.ownership import own_ids, require
    from dynamo_ray.cluster.finding.running import roster_ids

    try:
        cluster_id = attached_to(name, None).config.cluster_id.hex()
    except ClusterNotFoundError:
        if not (ids := roster_ids(name)):
            raise
        return require(name, min(ids))  # no member could check a token
    except OtherReleaseError:
        if not (cluster_id := min(roster_ids(name), default="")):
            raise
    if not (has_token or cluster_id in own_ids(name)):
        raise CommandError(
            Exit.REFUSED,
            f"you did not start the cluster {name!r} on Ray at {existing_ray()}, so it is left"
            " alone; stop it where it was started, or give its token (--token or DYNAMO_RAY_TOKEN)",
        )
    return require(name, cluster_id)


def _has_started_since(profile: Profile) -> bool:
    """Return whether the name's record is now that of another cluster, or of another Ray."""
    now = last_record(profile.name) or profile
    is_other = now.cluster_id not in ("", profile.cluster_id)
    return is_other or now.ray.get("temp_dir") not in (None, profile.ray.get("temp_dir"))


def _attached_or_silent(name: str, profile: Profile | None) -> Callable[[], None]:
    """Find the cluster in its Ray, even if no member can be asked; return what stops it."""
    from dynamo_ray.cluster.finding.running import end_silent, is_on_roster

    try:
        return partial(attached_to(name, profile).stop, force=True)  # `stop` has checked
    except NO_MEMBER:
        if not is_on_roster(name, profile):
            raise
        return partial(end_silent, name)


def _stop(name: str, profile: Profile | None, instance: dict[str, Any], others: list[str]) -> None:
    from dynamo_ray.cluster.finding import in_ray
    from dynamo_ray.cluster.finding.running import (
        any_listening,
        has_exited,
        is_alive,
        is_connected,
        is_ray_mismatch,
        neighbours,
    )

    if not instance or is_alive(instance):
        try:
            stop_members = _attached_or_silent(name, profile)
            unknown = {*neighbours(name)} - {*others} if instance else set()
            if unknown:
                raise CommandError(
                    Exit.REFUSED,
                    f"stopping cluster {name!r} would also stop other clusters on its Ray "
                    f"instance; stop {', '.join(sorted(unknown))} first",
                )
            stop_members()
        except DynamoError as error:
            # Another Ray, with its own token or version, may have taken the address.
            is_over = (
                profile is not None and not (instance or is_connected()) and has_exited(profile)
            )
            if others or isinstance(error, OtherClusterError):
                raise
            if is_ray_mismatch(error) and not is_over:
                raise
            _check_is_here(name, profile)
            is_gone = is_over or isinstance(error, ClusterNotFoundError)
            if instance:
                render.log(f"the cluster does not respond ({error}); stopping Ray", "dim")
            elif (
                is_gone
                and profile
                and (not any_listening(profile.addresses) or in_ray.has_ended(profile))
            ):
                render.log(f"the cluster does not run any more ({error})", "dim")
                if not is_connected():
                    _keep_stopped(profile)
            else:
                raise
    if instance:
        release_ray(name, instance)
    remove_profile(name)


def release_ray(name: str, instance: dict[str, Any]) -> None:
    """Stop the Ray instance launched for cluster `name`, unless another cluster still uses it."""
    from dynamo_ray.cluster.finding import running

    if running.transfer_ray(name, instance):
        running.leave(instance)
    else:
        running.end(instance)


def _data_location(name: str) -> str:
    return f"; its data stays{f' in {data_dir_of(name)}' if is_kept(name) else ''}"


def _report_stopped(name: str, message: str, as_json: bool, ray_ended: object = False) -> None:
    if as_json:
        return render.show_result("stop/1", name=name, ray_ended=bool(ray_ended))
    render.log(message)
    if name:
        render.log(f"`dynamo-ray start {name}` serves it again")
