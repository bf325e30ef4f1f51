"""`Cluster`, the handle with which a program manages a running cluster."""

import atexit
import logging
import os
import signal
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any, Unpack, overload

from dynamo_ray import actors
from dynamo_ray.actors.ray_cluster import log_filter
from dynamo_ray.actors.ray_state import pool_setting
from dynamo_ray.admin.restore import ClusterInternals
from dynamo_ray.admin.restore_report import RestoreResult
from dynamo_ray.admin.status import Status
from dynamo_ray.client.arguments import Key, bool_of, key_bytes, seconds_of
from dynamo_ray.client.blocking.client import Client
from dynamo_ray.client.options import ClientOptions, T, TypedCodec
from dynamo_ray.cluster import directory, last_copies, rotating
from dynamo_ray.cluster.add_ons import ClusterAddOns
from dynamo_ray.cluster.arguments import plain_list, plain_text
from dynamo_ray.cluster.connecting import ConnectArguments, connect_found, run_in_thread
from dynamo_ray.cluster.connecting.by_address import (
    arguments_for,
    count_nodes,
    scan_pages,
    status_and_token,
    tokens,
)
from dynamo_ray.cluster.finding import in_ray
from dynamo_ray.cluster.finding.ownership import acting_on
from dynamo_ray.cluster.finding.redirection import check_may_manage
from dynamo_ray.cluster.finding.running import end_leftover_ray, kill_error
from dynamo_ray.cluster.maintenance import backups, erasing
from dynamo_ray.cluster.node_changes import NodeChanges
from dynamo_ray.cluster.starting.start_arguments import (
    check_no_host,
    check_stays_private,
    coordinator_pool,
)
from dynamo_ray.codecs import CodecName
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.pool import AUTO, Scaling, serving
from dynamo_ray.errors import BadRequestError, ClusterNotFoundError, DynamoError, steps
from dynamo_ray.profiles import files
from dynamo_ray.profiles.lookup import OtherClusterError
from dynamo_ray.profiles.other_machines import is_out_of_reach, other_machine
from dynamo_ray.wire.keys import read_only_token

_log = logging.getLogger("dynamo_ray.start")


class Cluster(NodeChanges, ClusterAddOns):
    """A handle for managing a running cluster, as returned by `start` and `attach`.

    It acts only on that cluster. If another takes the name, methods raise ClusterNotFoundError.
    """

    _pickled: ConnectArguments  # with which the reader of a pickle finds the token

    def __init__(
        self,
        charter: ClusterConfig,
        addresses: Sequence[str],
        token: str,
        data_dir: str = "",
        node_memory: str = "",
        encrypt: str = "",
    ) -> None:
        self.config = charter
        self.name = charter.name
        self.addresses = list(addresses)
        self.token = token
        self.data_dir = data_dir
        self.node_memory = node_memory
        self.encrypt = encrypt
        self._owns_ray = self._is_stopped = False

    @cached_property
    def token(self) -> str:  # type: ignore[override]  # it is writable
        """The token for `dynamo_ray.connect`. A pickle omits it, and its reader looks it up."""
        return run_in_thread(tokens(self._arguments()))[0]

    @property
    def charter(self) -> ClusterConfig:
        """An alias of `config`: the cluster's id, name, settings and initial nodes."""
        return self.config

    @property
    def read_only_token(self) -> str:
        """A token for `dynamo_ray.connect` and the Redis port that allows only reads."""
        return read_only_token(self.token)

    @overload
    def connect(self, *, codec: None = None, **options: Unpack[ClientOptions]) -> Client[bytes]: ...

    @overload
    def connect(self, *, codec: CodecName, **options: Unpack[ClientOptions]) -> Client[Any]: ...

    @overload
    def connect(self, *, codec: TypedCodec[T], **options: Unpack[ClientOptions]) -> Client[T]: ...

    def connect(self, **options: Any) -> Client[Any]:
        """Return a client of this cluster. Takes the same options as `dynamo_ray.connect`."""
        return connect_found(self._arguments(), **options)

    def _arguments(self) -> ConnectArguments:
        origin = self.name, self.config.cluster_id.hex()
        if "token" not in vars(self):
            return replace(self._pickled, address=",".join(self.addresses) or None)
        return replace(arguments_for(self.addresses, self.token), origin=origin)

    def status(self) -> Status:
        """Query every member and return the cluster's status. Takes at most about two seconds."""
        arguments = self._arguments()
        status, token = status_and_token(arguments, members_only=True)
        if not arguments.redirected:  # the token of a test's cluster ends with that test
            self.token = token
        return status

    def rotate_secret(self) -> None:
        """Give the cluster a new secret and new tokens while it serves. No member restarts.

        The old tokens work until `revoke_old_secret`; until then, another call makes no further
        secret. Clients that found the cluster by name or through a handle follow by themselves.
        After an interruption, repeat the call. See docs/operating/security.md.

        Raises TimeoutError if a member is not up.
        """
        check_may_manage()
        with acting_on(self.config):
            self.token = rotating.rotate(self.config)

    def revoke_old_secret(self, *, force: bool = False, wait_s: float = 60.0) -> None:
        """Refuse the tokens and contexts from before `rotate_secret`.

        Raises TimeoutError, and changes nothing, if connections still use an old token after
        `wait_s`. With `force`, they are closed instead. After an interruption, repeat the call.
        """
        check_may_manage()
        force, wait_s = bool_of("force", force), seconds_of("wait_s", wait_s)
        if not wait_s >= 0:
            raise BadRequestError(f"wait_s is {wait_s:g}; it must be at least 0")
        with acting_on(self.config):
            self.token = rotating.revoke(self.config, force, wait_s)

    def scan(self, *, exact: bool = False) -> Iterator[list[bytes]]:
        """Yield all keys in pages, each key once, including deleted keys.

        `exact` selects the exact keys. Raises UnavailableError if too few nodes answer.
        """
        return scan_pages(self._arguments(), exact)

    def backup(self, uri: str | os.PathLike[str], *, exact: bool = True) -> str:
        """Back up the cluster into a new folder under the path or URI `uri`; return that folder.

        With `exact=False`, exact keys are left out. Raises UnavailableError if too few nodes
        answer, and BackupError if the folder cannot be written. With W or more nodes down, a
        RuntimeWarning says that the backup is partial; keep the last whole one then.
        """
        check_may_manage()
        arguments = self._arguments()
        return backups.back_up(arguments, uri, bool_of("exact", exact))

    def restore(
        self,
        backup: str | os.PathLike[str],
        *,
        overwrite: bool = False,
        only_missing: bool = False,
        prefix: Key = b"",
        db: int | None = None,
        dry_run: bool = False,
    ) -> RestoreResult:
        """Restore the keys that begin with `prefix` from a backup, and return a report.

        By default the backup is merged: newer values are kept and deleted keys stay deleted, which
        the report counts as `not_restored`. With `overwrite`, the backup's values replace all later
        changes, without a confirmation. With `only_missing`, deleted keys come back, and keys that
        have a value keep it. Keys that were created after the backup always stay. With `dry_run`,
        only the report is returned. With `db`, only that Redis database is restored. See
        docs/operating/backup.md.

        Raises BackupNotFoundError if there is no such backup or none of its keys has the prefix,
        and BackupRefusedError if it is damaged or exceeds this cluster's limits, or if a merge
        cannot tell whether a key was deleted or changed later. After an UnavailableError or an
        interruption, repeat the call.
        """
        check_may_manage()
        overwrite, dry_run = bool_of("overwrite", overwrite), bool_of("dry_run", dry_run)
        if (only_missing := bool_of("only_missing", only_missing)) and overwrite:
            raise BadRequestError(
                "overwrite replaces the values that only_missing keeps; pass one of the two"
            )
        start, db = key_bytes(prefix), backups.database_number(db)
        with acting_on(self.config):
            found = internals(self.name)
        return backups.restore(found, backup, overwrite, start, dry_run, only_missing, db)

    def snapshot(
        self, timeout_s: float = 600.0, *, nodes: Sequence[str] | None = None
    ) -> dict[str, dict[str, Any]]:
        """Make all storage nodes, or those in `nodes`, replace their files by new snapshots.

        Without `nodes`, this erases all deleted, replaced and expired values from the disks, unless
        a node reports a `problem` (docs/operating/erasing.md).

        Returns a dict per node name, with statistics such as `records`, `bytes`, `files` and
        `seconds`, or with an error message under `problem`. After `timeout_s` the call returns, and
        unfinished snapshots continue in the background. Raises BadRequestError for an unknown node.
        """
        check_may_manage()
        wanted = plain_list("nodes", nodes, 'a list of names, as ["n1"]', plain_text)
        timeout_s = seconds_of("timeout_s", timeout_s)
        if not 0 < timeout_s <= 86_400:
            raise BadRequestError(
                f"timeout_s is {timeout_s:g}; it must be above 0 and at most 86400"
            )
        with acting_on(self.config):
            known = actors.fleet.registry.member_names(self.name, actors.fleet.NODE)
            for name in wanted:
                if name not in known:
                    raise BadRequestError(
                        f"cluster {self.name!r} has no node {name!r}; its nodes are"
                        f" {', '.join(known)}"
                    )
            if nodes is None:
                return erasing.erase_all(self.name, known, timeout_s)
            return actors.fleet.node_calls.snapshot(self.name, wanted, timeout_s)

    def scale_coordinators(
        self, count: int | str, *, host: str | None = None, dry_run: bool = False
    ) -> Scaling:
        """Change the number of coordinators to `count`; return which ones start and stop.

        The number stays fixed until the cluster stops. "auto" restores the default, which on
        several machines is one coordinator beside each node.

        With a count of N, they are named c1 to cN. A coordinator that stops gets five seconds to
        finish its requests, and its clients retry on the others. New coordinators listen at `host`,
        by default the host of the existing ones. Clients notice the change within about five
        seconds. With `dry_run`, only the plan is returned.

        Raises BadRequestError for an invalid count, UnavailableError if a coordinator cannot start.
        """
        check_may_manage()
        names = () if isinstance(count, str) and count == AUTO else coordinator_pool(count)
        dry_run = bool_of("dry_run", dry_run)
        with acting_on(self.config):
            place = actors.fleet.lookup.locate(self.name)
            plan = actors.pool.plan(
                place, names or [*actors.fleet.cluster_info.default_homes(place)]
            )
            if dry_run:
                return plan
            check_no_host(host, place.has_machines)
            if host:
                check_stays_private(host, place.host, place.encrypt)
            if not serving(place.view):  # its first start may have been interrupted
                folders = directory.folders_of(self.name, actors.fleet.lookup.survey(self.name)[1])
                directory.note_in_use(folders, place.config.cluster_id)
            pool_setting.set_automatic(place.config.cluster_id, place.has_machines and not names)
            if place.has_machines:
                steps.note(f"made the number of coordinators {'fixed' if names else 'automatic'}")
            self.addresses = actors.pool.scale(place, plan, host or place.host).addresses
        files.save_addresses(self.name, self.config.cluster_id, self.addresses)
        return plan

    def kill_node(self, name: str) -> int:
        """Kill a storage node with SIGKILL, for failure drills; return its pid. It is restarted.

        Raises BadRequestError if the node does not run on this machine.
        """
        check_may_manage()
        for node in self.status().nodes:
            if node.name == name and node.pid:
                if problem := kill_error(node):
                    raise BadRequestError(problem)
                log_filter.expect_members([node.pid])
                os.kill(node.pid, signal.SIGKILL)
                return node.pid
        raise BadRequestError(
            f"cluster {self.name!r} has no running node {name!r}; `dynamo-ray status` lists the"
            " nodes, and `dynamo-ray restart NODE` restarts a frozen one"
        )

    def stop(self, *, force: bool = False) -> None:
        """Stop all members, keeping their data. Calling it again does nothing.

        If a local Ray cluster was launched for this cluster and no other cluster uses it, Ray is
        shut down too, at the latest when this process exits. Raises ClusterNotFoundError if
        another cluster has the name by now; the end of a `with` block then only logs that.

        Without `force`, raises DataDirectoryError if W nodes have lost their files, so that only
        their memory has the data, unless this process launched Ray, and so ends them anyway.
        """
        if self._is_stopped:
            return
        check_may_manage()
        if not (bool_of("force", force) or self._owns_ray):
            status = last_copies.status_before_stop(self._arguments(), self.addresses)
            last_copies.check_can_stop(status, "force=True")
        from dynamo_ray.actors.ray_cluster import attaching

        own_id = self.config.cluster_id.hex()
        with acting_on(self.config):
            self._check_runs_in_this_ray()
            actors.fleet.stopping.end_all(self.name)
        # The profile may be that of a cluster with the same name in another Ray cluster, or of
        # a machine that took over the directory while this one was paused.
        saved = next(files.load_all(self.name), None)
        is_own = saved is None or saved.cluster_id in ("", own_id)
        if is_own and not (is_out_of_reach(self.name) and other_machine(self.name)):
            files.remove_profile(self.name, ray_goes_on=True)
        self._is_stopped = True
        if actors.fleet.registry.clusters():
            return
        if self._owns_ray:
            attaching.detach_ray()
        else:  # this process may still have tasks in a Ray cluster that the command line launched
            atexit.register(end_leftover_ray, self.name, own_id)

    def _check_runs_in_this_ray(self) -> None:
        """Raise ClusterNotFoundError if the cluster runs in another Ray than this process's."""
        from dynamo_ray.actors.ray_cluster import attaching

        saved = next(files.load_all(self.name), None)
        if not saved or saved.cluster_id != self.config.cluster_id.hex() or not saved.addresses:
            return
        if self.name in actors.fleet.registry.clusters():
            return
        if saved.ray_address != (joined := attaching.ray_address()) and in_ray.is_answering(saved):
            raise ClusterNotFoundError(
                f"cluster {self.name!r} runs on Ray at {saved.ray_address}, but this process is"
                f" connected to the one at {joined}; stop it with `dynamo-ray stop {self.name}`"
            )

    def __getstate__(self) -> dict[str, Any]:
        state = {name: value for name, value in vars(self).items() if name != "token"}
        return state | {"_pickled": self._arguments()}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update({"config": state.pop("charter", None)} | state)  # its name in old pickles

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self.stop()
        except OtherClusterError as error:  # the block's work is done, or has an error of its own
            _log.warning("%s", error)

    def __repr__(self) -> str:
        if self._is_stopped:
            return f"Cluster({self.name!r}, stopped)"
        try:  # the config has only the first nodes, and any process can add or remove one
            count = run_in_thread(count_nodes(self._arguments()))
        except DynamoError:
            return f"Cluster({self.name!r}, not answering)"
        return f"Cluster({self.name!r}, {count} node{'s' * (count != 1)})"


def internals(name: str, ray_address: str | None = None) -> ClusterInternals:
    """Fetch the config, view and secrets of the running cluster `name` from Ray."""
    from dynamo_ray.actors.ray_cluster import attaching

    attaching.attach_ray(ray_address)
    place = actors.fleet.lookup.locate(name)
    return ClusterInternals(place.config, place.view, place.secrets)
