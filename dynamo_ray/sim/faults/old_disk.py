"""The fault "old disk": a node's machine reboots from an earlier snapshot of its volume.

The snapshot is restored only once the other nodes must be able to recognise it. So the checkers
excuse no more than for a lost disk.
"""

from copy import deepcopy

from dynamo_ray.sim.checkers.history import decode
from dynamo_ray.sim.hosts import NodeHost
from dynamo_ray.storage.old_copies.bookmarks import load_bookmarks


class VolumeSnapshot:
    """A copy of a running node's disk. `where` is the path prefix of the files to restore."""

    def __init__(self, host: NodeHost, where: str = "") -> None:
        self._host, self._where = host, where
        self._files = deepcopy(host.computer.disk.now)
        self._logged = dict(host.witness.logged)
        self._taken_us = host.now_us
        state, votes = load_bookmarks(host.computer.disk), host.last._registers.log
        self._run = state.history.last_run if state else 0
        # An append may be on the disk before the store counts it.
        self._data = host.last.storage.store.position + host.last.log.is_busy
        self._votes = votes.store.position + 1 if votes else 0

    def restore(self) -> None:
        """Stop the node, and put the snapshot's files in the place of the current ones."""
        host, disk, where = self._host, self._host.computer.disk, self._where
        host.stop(power_loss=True)
        files = {path: one for path, one in disk.now.items() if not path.startswith(where)}
        files |= {path: one for path, one in self._files.items() if path.startswith(where)}
        disk.wipe()
        host.note_loss()
        disk.now = deepcopy(files)
        disk.durable = dict(disk.now)
        for file in filter(None, disk.now.values()):
            file.sync()
        host.was_damaged = host.is_damaged = host.has_old_disk = host.had_old_disk = True

    def restore_if_detectable(self) -> bool:
        """Reboot the node from the snapshot and return True, or return False if it is too early."""
        host = self._host
        nodes = [one for one in host.cluster.nodes if one.is_active]
        if host not in nodes or len(nodes) == 1 or host.has_old_disk:
            return False
        if not self._holds_removed() and not all(self._knows(n) for n in nodes if n is not host):
            return False
        self.restore()
        host.start_later()
        return True

    def _holds_removed(self) -> bool:
        """Return whether the snapshot has a value whose tombstone has been removed since."""
        for key, state in () if self._where else self._logged.items():
            dots = {one.dot for one in decode(state).versions if not one.expiry_ms}
            for reaped in self._host.history.reaped.get(key, ()):
                gone = decode(reaped.before)
                replaced = dots - {one.dot for one in gone.versions}
                if reaped.at > self._taken_us and any(map(gone.clock.covers, replaced)):
                    return True
        return False

    def _knows(self, other: NodeHost) -> bool:
        saved = other.server.disk_check.check.saved if other.server else None
        seen = saved.seen.get(self._host.id) if saved else None
        if seen is None or seen.run < self._run:
            return False
        has_more_data = seen.run > self._run or seen.data > self._data
        return seen.votes > self._votes or (has_more_data and not self._where)
