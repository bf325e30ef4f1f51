"""Rebuilds a lost or outdated CLUSTER.json from its copies on the machines that hold the data."""

import json
import logging
import secrets
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import reduce
from itertools import combinations
from pathlib import Path
from typing import Any

from dynamo_ray import actors
from dynamo_ray.cluster import directory
from dynamo_ray.cluster.directory import Saved, StoredCluster
from dynamo_ray.core.membership.cluster_config import data_id
from dynamo_ray.core.membership.membership import View, merge_views, view_from
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.secret_shares import combine, secret_id
from dynamo_ray.errors import DataDirectoryError
from dynamo_ray.profiles.copies import Copy, read_copy
from dynamo_ray.profiles.files import CONFIG_FILE
from dynamo_ray.wire.keys import SECRET_BYTES

JOIN_S = 120.0
_log = logging.getLogger("dynamo_ray.start")


@dataclass(frozen=True, slots=True)
class DiskReport:
    """A machine's copy of CLUSTER.json, with the names and the merged view of its nodes."""

    copy: Copy
    nodes: list[str]
    view: list[Any]

    def with_shares(self, shares: dict[str, str]) -> DiskReport:
        return replace(self, copy=replace(self.copy, shares=shares))


@dataclass(frozen=True, slots=True)
class Rebuilt:
    """A cluster as its copies describe it. It has no secrets if none could be restored."""

    stored: StoredCluster = field(repr=False)
    version: int
    absent: list[str]  # the machines whose copies were not seen


def report(folder: Path) -> DiskReport | None:
    """Describe a data directory. A copy without nodes is ignored, as its cluster was deleted."""
    if (copy := read_copy(folder)) is None:
        return None
    cluster_id, folders = bytes.fromhex(copy.content["cluster_id"]), directory.node_folders(folder)
    nodes = [one.name for one in folders if directory.cluster_of(one) == data_id(cluster_id)]
    view = directory.views_in(folder, cluster_id)
    return DiskReport(copy.decrypted(), nodes, view) if nodes else None


def _sealed_report(folder: Path, public: bytes) -> tuple[DiskReport, bytes] | None:
    """Return a data directory's report without its shares, and those sealed for `public`."""
    from dynamo_ray.actors.calls.sealing import seal_for

    if (found := report(folder)) is None:
        return None
    return found.with_shares({}), seal_for(public, json.dumps(found.copy.shares).encode())


def _reports(folder: Path) -> list[DiskReport | None]:
    """Return the reports of Ray's machines. Their shares travel sealed, as two give a secret."""
    from dynamo_ray.actors.calls.sealing import Recipient

    me = Recipient()
    answers = filter(None, actors.placement.do_on_each(_sealed_report, folder, me.public))
    return [one.with_shares(json.loads(me.open(sealed))) for one, sealed in answers]


def find(name: str, folder: Path) -> Rebuilt | None:
    """Return the cluster on Ray's machines, unless `folder` has it as new. Writes nothing."""
    folder, placement = folder.absolute(), actors.placement
    own = directory.read_stored(folder, name)
    if own and not own.machines:
        return None
    is_alone = len(placement.alive_ids()) < 2 and not placement.has_labels()
    reports = [report(folder)] if is_alone else _reports(folder)
    disks = [one for one in reports if one and one.copy.content["name"] == name]
    if own:
        disks = [d for d in disks if d.copy.content["cluster_id"] == own.config.cluster_id.hex()]
    if len({one.copy.content["cluster_id"] for one in disks}) > 1:
        raise DataDirectoryError(
            f"Ray's machines have the data of several clusters named {name!r} in {folder}; put the"
            f" {CONFIG_FILE} of the right one there on this machine, or move the other data aside"
        )
    found = [Saved(one.copy.content, one.copy.version, False) for one in disks]
    if own and (here := directory.saved_in(folder)):
        # A new disk of the head does not know the secrets that were retired before its time.
        current = (one.copy for one in disks if one.copy.version >= here.version)
        found += [] if any(one.outdates(here.content["secret_ids"]) for one in current) else [here]
    if not found or (last := directory.latest(found)).is_file:
        return None
    stored = directory.from_copy(folder, last.content)
    view = reduce(merge_views, (view_from(one.view) for one in disks), View())
    ring, nodes = placed(stored.config, view).ring, {node for one in disks for node in one.nodes}
    present = {one.machine for one in ring.members if one.name in nodes}
    absent = {one.machine for one in ring.members} - present
    if not present and not own:  # only nodes that have left the cluster
        return None
    # A minority of the machines may all have missed that a secret was retired.
    trusted = disks if len(present) > len(absent) else []
    known = {secret_id(one): one for one in own.secrets} if own else {}
    restored = (known.get(one) or _secret(one, trusted) for one in last.content["secret_ids"])
    return Rebuilt(replace(stored, secrets=[*filter(None, restored)]), last.version, sorted(absent))


def wait_for_secret(name: str, found: Rebuilt) -> Rebuilt:
    """Give absent machines time to bring their shares, because a new secret cannot be undone."""
    deadline = time.monotonic() + JOIN_S
    if found.absent and not found.stored.secrets:
        _log.warning(
            "waiting %g s for %s to join Ray, without which the cluster gets a new secret and new"
            " tokens; to keep them, interrupt this, and start again later",
            JOIN_S,
            ", ".join(found.absent),
        )
    while found.absent and not found.stored.secrets and time.monotonic() < deadline:
        time.sleep(JOIN_S / 40)
        found = find(name, found.stored.folder) or found
    return found


def _secret(wanted_id: str, disks: Sequence[DiskReport]) -> bytes | None:
    holders = [one.copy for one in disks if wanted_id in one.copy.shares]
    # A share may have been saved unencrypted, by release 0.7 or before Ray had a token. Decrypting
    # it a second time gives it back, and the secret's id shows which form is right.
    holders += [one.decrypted() for one in holders]
    shares = [(one.machine, int(one.shares[wanted_id], 16)) for one in holders]
    found = (combine(wanted_id, dict(pair)) for pair in combinations(shares, 2))
    return next(filter(None, found), None)


def with_secret(stored: StoredCluster) -> StoredCluster:
    return replace(stored, secrets=stored.secrets or [secrets.token_bytes(SECRET_BYTES)])


def restore(found: Rebuilt) -> None:
    """Write CLUSTER.json on this machine, and say what could not be restored."""
    stored = with_secret(found.stored)
    directory.write_stored(stored)
    directory.update_copy(stored.folder, directory.content_for_copy(stored), found.version)
    path = stored.folder / CONFIG_FILE
    _log.warning("%s was missing or out of date, and is restored from the nodes' disks", path)
    if found.absent:
        _log.warning(
            "no copy of it was found on %s, so a change that was saved only there is lost; check"
            " `dynamo-ray settings`",
            ", ".join(found.absent),
        )
    if not found.stored.secrets:
        _log.warning(
            "too few machines have a share of the cluster's secret, or Ray's token has changed or"
            " comes from Kubernetes, so it has a new one; give the new client token to the programs"
            " that connect by address, and to Redis clients"
        )


def check_unused(folder: Path, machines: Iterable[str]) -> None:
    """Raise DataDirectoryError if a machine for a new cluster already has nodes in `folder`."""
    for machine in machines:
        if nodes := actors.placement.do_on(machine, directory.node_folders, folder.absolute()):
            raise DataDirectoryError(
                f"machine {machine!r} has a node's data in {nodes[0]}, but no {CONFIG_FILE} was"
                " found for a cluster of this name; check the name, put that file back into"
                f" {folder} on this machine, or choose another data directory for a new cluster"
            )
