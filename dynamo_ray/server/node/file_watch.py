"""Notices that a running node's files were deleted, moved or replaced, even if it is idle.

The node goes on serving reads, because its memory may be the last copy of the data. See the rule
named-files in docs/internals/invariants.md.
"""

import logging
import os
from pathlib import Path
from typing import Any

from dynamo_ray.core.node.voting import Voting
from dynamo_ray.process import runtime
from dynamo_ray.server.member_server import MemberServer
from dynamo_ray.server.node.durable_log import DurableLog
from dynamo_ray.server.node.log_driver import LogDriver
from dynamo_ray.server.node.register_store import RegisterStore

CHECK_EVERY_S = 1.0
_log = logging.getLogger("dynamo_ray.server")


def config_file_of(node_dir: str) -> Path | None:
    """Return the cluster's config file beside a node's directory, if there is one."""
    path = Path(node_dir).absolute().parent / "CLUSTER.json"
    return path if os.path.exists(path) else None


class FileWatch:
    def __init__(self, member: MemberServer, log: LogDriver, registers: RegisterStore) -> None:
        self._member, self._driver, self._registers = member, log, registers
        self._voting = Voting(log.node)
        self._next_check_s = 0.0
        self._logged_loss = ""
        self._is_rewriting = False
        self._config_file = config_file_of(log.storage.disk.name)

    def check_holder(self) -> None:
        storage = self._driver.storage
        if holder := storage.store.lost_to:  # rule one-holder
            runtime.end_process(
                f"{holder} has taken over {storage.disk.name}, so this node's data is out of date"
                " and it stops; run the cluster on only one of the machines that share its folder"
            )

    def on_tick(self) -> None:
        self.check_holder()
        if (now_s := runtime.monotonic()) < self._next_check_s:
            return
        self._next_check_s = now_s + CHECK_EVERY_S
        if (loss := self._check()) != self._logged_loss:
            self._logged_loss = loss
            advice = f"{loss}; run `dynamo-ray backup create` before you stop this node"
            _log.warning("%s", advice if loss else "the node's files are complete again")
        if not self._is_rewriting and self._driver.storage.lacks_small_files:
            self._is_rewriting = True
            self._member.spawn(self._rewrite())

    def status(self) -> dict[str, Any]:
        loss, now_s, failing = self._check(), runtime.monotonic(), dict[str, str]()
        for prefix, log in self._logs().items():
            # If a log has lost its files, all its writes fail for that reason. The status shows
            # the loss under "lost_files", so those failures are not listed as well.
            if not log.store.loss:
                failing |= {prefix + kind: why for kind, why in log.failing.errors(now_s).items()}
        return {"lost_files": loss, "failing_writes": failing}

    def _logs(self) -> dict[str, DurableLog]:
        votes = self._registers.log
        return {"": self._driver.storage, **({"exact_": votes} if votes else {})}

    def _check(self) -> str:
        losses, votes = [log.check_files() for log in self._logs().values()], self._registers.log
        self._voting.on_log_checked(is_lost=bool(votes and votes.store.loss))
        # On several machines, the nodes' copies make up for CLUSTER.json.
        is_only_copy = not (self._member.record and self._member.record.machine)
        if is_only_copy and self._config_file and not _has_content(self._config_file):
            losses.append(f"{self._config_file} was deleted, moved or emptied")
        return next(filter(None, losses), "")

    async def _rewrite(self) -> None:
        try:
            await self._driver.run(self._driver.storage.rewrite_small_files)
        finally:
            self._is_rewriting = False


def _has_content(path: Path) -> bool:
    try:
        return path.stat().st_size > 0
    except OSError:
        return False
