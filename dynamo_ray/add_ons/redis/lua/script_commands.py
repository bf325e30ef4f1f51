"""Runs the Redis commands that a script calls, on a copy of its key in the script's process."""

from collections.abc import Callable

from dynamo_ray.add_ons.redis.commands import refusals
from dynamo_ray.add_ons.redis.commands.arguments import wrong_arity
from dynamo_ray.add_ons.redis.commands.table import COMMANDS, Role
from dynamo_ray.add_ons.redis.logic.budget import Budget, Budgets
from dynamo_ray.add_ons.redis.logic.cell import Cell, CommandError, Refusal
from dynamo_ray.add_ons.redis.logic.databases import stored_key
from dynamo_ray.add_ons.redis.logic.jobs import StepFunction, Words
from dynamo_ray.add_ons.redis.replies import Reply
from dynamo_ray.core.settings import Limits

WITHOUT_KEYS = frozenset({"ping", "echo", "select", "time"})  # allowed besides those on keys
OTHER_KEY = (
    "ERR a script may use only one key, which it must get as KEYS[1], in the connection's"
    " database; keep the data in one value"
)
_NO_BUDGET = Budget(Budgets(lambda: 0.0, lambda _: None))  # the process has a timer instead


class ScriptCommands:
    """Runs the Redis commands that a Lua script calls, standing in for a client's session."""

    def __init__(
        self,
        cell: Cell | None,
        may_write: bool,
        limits: Limits,
        wall_s: Callable[[], float],
        database: int,
    ) -> None:
        self.cell, self.limits, self.wall_s = cell, limits, wall_s
        self.database = database
        """The script's database. As in Redis, its SELECT does not affect the connection."""
        self.budget = _NO_BUDGET
        self._may_write = may_write

    def run(self, words: Words) -> Reply:
        """Run the command that a Lua script passed to `redis.call`, and return the reply.

        Raises CommandError if the command fails or is not allowed. Raises NeedsRead if the
        command's key must first be fetched from the replicas.
        """
        command = COMMANDS.get(words[0].upper())
        if command is None:
            raise refusals.unknown(words)
        if not command.accepts(words):
            raise wrong_arity(command.name)
        is_step = command.role is Role.STEP
        if not (is_step or command.is_on_keys or command.name in WITHOUT_KEYS):
            raise Refusal(
                f"ERR This Redis command is not allowed from script: send {command.name.upper()}"
                " from the client instead"
            )
        if command.writes and not self._may_write:
            raise CommandError("ERR Write commands are not allowed from read-only scripts.")
        if is_step:
            return self._run_step(stored_key(self.database, words[1]), command.function, words)
        if command.role is not Role.PLAN:
            return command.function(self, words)
        steps, join = command.function(self, words)
        return join([self._run_step(step.key, step.function, step.words) for step in steps])

    def _run_step(self, key: bytes, function: StepFunction, words: Words) -> Reply:
        if self.cell is None or key != self.cell.key:
            raise Refusal(OTHER_KEY)
        return function(self.cell, words)
