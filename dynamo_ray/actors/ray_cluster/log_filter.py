"""Keeps Ray's messages out of a command's data, and suppresses two misleading warnings.

One suggests the out-of-memory killer when a member dies, though it restarts and clients are
unaffected. The other warns of many worker processes, which is normal: each member is a process.
"""

import re
from collections.abc import Iterable
from typing import Any

from dynamo_ray.ray_adapter import ray_internals, ray_options

_DIED = re.compile(r"A worker died or was killed .*?Worker PID: (\d+)", re.DOTALL)
_MANY = re.compile(r"^WARNING: \d+ PYTHON worker processes have been started on node")
_members: set[int] = set()


class _SkipPattern:
    def __init__(self, before: Any) -> None:
        self._before = before

    def search(self, line: str) -> Any:
        died = _DIED.search(line)
        if died and int(died[1]) in _members:
            return died
        return _MANY.search(line) or (self._before.search(line) if self._before else None)


def expect_members(pids: Iterable[int] = ()) -> None:
    """Hide two Ray warnings: that there are too many workers, and that one of `pids` has died."""
    _members.update(pids)
    ray_internals.filter_messages(_SkipPattern)


def protect_stdout() -> None:
    """In the command-line tool, move the messages that no option of Ray hides to stderr."""
    if ray_options.is_quiet():
        ray_internals.print_messages_to_stderr()
