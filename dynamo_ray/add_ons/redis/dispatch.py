"""Validates a Redis client's commands, and starts them or, after MULTI, queues them."""

from collections.abc import Awaitable, Callable
from functools import partial

from dynamo_ray.add_ons.redis.commands import refusals
from dynamo_ray.add_ons.redis.commands.arguments import database_number, wrong_arity
from dynamo_ray.add_ons.redis.commands.plans import Plan, constant
from dynamo_ray.add_ons.redis.commands.table import COMMANDS, PAIRS, Command, Role
from dynamo_ray.add_ons.redis.logic.cell import CommandError, Refusal, size_problem
from dynamo_ray.add_ons.redis.logic.consistency import Window, cross_slot
from dynamo_ray.add_ons.redis.logic.databases import stored_key
from dynamo_ray.add_ons.redis.logic.jobs import Step, Words
from dynamo_ray.add_ons.redis.logic.own_keys import PROTECTED, is_own
from dynamo_ray.add_ons.redis.parser import TOO_LARGE
from dynamo_ray.add_ons.redis.replies import Reply
from dynamo_ray.add_ons.redis.session import Session, Transaction

NO_AUTH = "NOAUTH Authentication required. Use the cluster's client token as the password."
BEFORE_AUTH = frozenset({"auth", "hello", "quit", "reset"})
WITHOUT_DATABASE = BEFORE_AUTH | {"select", "ping", "echo", "client", "command", "info"}
# What the read-only token allows besides reads of keys. Scripts then run as with EVAL_RO.
FOR_READERS = WITHOUT_DATABASE | {
    *("scan", "keys", "dbsize", "randomkey", "multi", "exec", "discard", "watch", "unwatch"),
    *("eval", "eval_ro", "evalsha", "evalsha_ro", "script", "config", "role", "time", "wait"),
}
# A transaction with very many of these is refused before it has used up its CPU time.
SLOW = frozenset({"client", "command", "config", "info", "lcs"})
STEP, PLAN = Role.STEP, Role.PLAN


class Dispatcher(Session):
    """A Redis client's Session, extended to validate commands and to start or queue them."""

    def may_overlap(self, words: Words, window: Window | None) -> bool:
        """Return whether a pipelined command may start before earlier reads and writes finish.

        `window` describes those, and then includes the command. It is None with `per_key`.
        """
        command = COMMANDS.get(words[0].upper())
        # Scripts, which name no keys in the table, and LCS run one by one, because they are slow.
        if command is None or not command.is_on_keys or command.name == "lcs" or self.transaction:
            return False
        keys = map(partial(stored_key, self.database), command.keys_in(words))
        return window is None or window.admit(keys, command.writes)

    def execute(self, words: Words) -> Reply:
        """Start a Redis command. Return its reply, a Plan of key operations, or an awaitable."""
        command = COMMANDS.get(words[0]) or COMMANDS.get(words[0].upper())
        try:
            is_ready = self.may_write and self.has_database
            if command is None or not command.accepts(words) or not is_ready:
                command = self._checked(command, words)
            self.server.commands[command.name] += 1
            self.last_command = command.name
            if command.role is PLAN and command.writes and self.is_strict:
                _check_one_key(command, words)
            if self.transaction is not None and command.role is not Role.CONTROL:
                return self._queue(self.transaction, command, words)
            if command.role is STEP:
                key = stored_key(self.database, words[1])
                return Plan((Step(key, command.function, words, command.writes),))
            if command.prepare is not None and (first := command.prepare(self, words)):
                return self._after(first, command, words)
            return command.function(self, words)
        except CommandError as error:
            # As in Redis, a nested MULTI leaves the transaction intact.
            is_nested = command and command.role is Role.CONTROL and command.accepts(words)
            if self.transaction is not None and not is_nested:
                self.transaction.fail()
            return error.with_traceback(None)

    async def _after(
        self, first: Callable[[], Awaitable[None]], command: Command, words: Words
    ) -> Reply:
        await first()
        return command.function(self, words)

    def _checked(self, command: Command | None, words: Words) -> Command:
        if not self.is_authenticated and (command is None or command.name not in BEFORE_AUTH):
            raise CommandError(NO_AUTH)
        if words is TOO_LARGE:
            raise CommandError(
                f"ERR the command exceeds {self.server.max_command_bytes >> 20} MiB; send fewer"
                f" keys, and values of up to {self.limits.value_bytes} bytes (limits.value_bytes)"
            )
        if command is None:
            raise refusals.unknown(words)
        if not command.accepts(words):
            raise wrong_arity(command.name)
        if not self.has_database and command.name not in WITHOUT_DATABASE:
            raise CommandError(refusals.WRONG_DATABASE)
        is_read = command.is_on_keys and not command.writes
        if not (self.may_write or is_read or command.name in FOR_READERS):
            raise CommandError(refusals.READ_ONLY)
        return command

    def _queue(self, transaction: Transaction, command: Command, words: Words) -> Reply:
        is_mute = command.name == "client" and words[1].upper() == b"REPLY"
        if command.role is Role.ALONE or is_mute:
            raise CommandError(
                f"ERR {command.name.upper()} cannot be part of a transaction here; send it before"
                " MULTI or after EXEC"
            )
        if command.name == "select":
            # Redis would run the rest in the wrong database if this one does not exist.
            transaction.database = database_number(words[1])
        if command.role is STEP and command.writes:
            key = stored_key(transaction.database, words[1])
            if problem := size_problem(self.limits, key, max(map(len, words))):
                raise Refusal(problem)
            if is_own(key):
                raise Refusal(PROTECTED)
        plan = partial(self._plan, transaction.database, command, words)
        return transaction.add(plan, words, command.name in SLOW)

    def _plan(self, database: int, command: Command, words: Words) -> Plan:
        if command.role is STEP:
            key = stored_key(database, words[1])
            return Plan((Step(key, command.function, words, command.writes),))
        if command.role is PLAN:
            # A queued SELECT changes the connection's database only once EXEC has succeeded.
            selected, self.database = self.database, database
            plan: Plan | CommandError = self._call(command, words)
            self.database = selected
            if isinstance(plan, Refusal):
                raise plan
            return constant(plan) if isinstance(plan, CommandError) else plan
        return Plan((), lambda _: self._call(command, words))

    def _call(self, command: Command, words: Words) -> Reply:
        try:
            return command.function(self, words)
        except CommandError as error:
            return error.with_traceback(None)


def _check_one_key(command: Command, words: Words) -> None:
    """Refuse MSET, DEL or UNLINK of several keys. As in Redis Cluster, MULTI does not queue it."""
    lacks_value = command.keys == PAIRS and len(words) % 2 == 0  # it gets another error
    if len(set(command.keys_in(words))) > 1 and not lacks_value and command.name != "msetnx":
        raise cross_slot(command.name.upper())
