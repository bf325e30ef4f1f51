"""The `lock` command, which runs a command under a cluster-wide lock, like flock(1).

The lock is an exact key with a TTL. If its renewal fails, the command is terminated before the lock
can expire and pass to another process.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import shutil
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Annotated

import typer

from . import render
from .exact import ExactKey
from .exits import CommandError, Exit, UsageError
from .options import EMPTY, TIMEOUT, Target, key_bytes, option
from .reach import connected

if TYPE_CHECKING:
    from dynamo_ray.client.async_client import AsyncClient
    from dynamo_ray.client.results import ExactFound, ExactWritten
    from dynamo_ray.errors import ConditionFailedError

TRIES = 3
RETRY_S = 0.5
# Maximum time between SIGTERM and SIGKILL. It is also capped at a sixth of the lock's TTL.
GRACE_S = 5.0
FORWARDED = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


async def lock(
    key: ExactKey,
    target: Target,
    words: Annotated[
        list[str], typer.Argument(metavar="COMMAND", help="The command to run, after --."), EMPTY
    ],
    ttl: float = option(
        "The lock expires after this time if it is not renewed, for example after a crash.",
        default=30,
        metavar="SECONDS",
        min=1,
        max=24 * 3600,
    ),
    wait: float = option(
        "How long to wait if another process holds the lock.", default=0, metavar="SECONDS", min=0
    ),
    timeout: float = TIMEOUT,
) -> None:
    """Run a command under a lock, as in `dynamo-ray lock nightly -- ./report`.

    The lock is the exact key KEY. It is renewed while COMMAND runs and released afterwards. The
    exit code is that of COMMAND. If another process holds the lock, COMMAND is not run and the exit
    code is 10. If the lock is lost, COMMAND is terminated and the exit code is 9.
    """
    if shutil.which(words[0]) is None:
        raise UsageError(f"command not found: {render.quoted(words[0])}; check its name and PATH")
    async with connected(target) as (client, _):
        lease = Lease(client, key, ttl, timeout)
        try:
            await lease.acquire(wait)
            code = await _run(words, lease)
        finally:
            is_kept = await lease.release()
    if not is_kept:
        raise CommandError(
            Exit.DEGRADED,
            f"the lock {lease.name} was lost before the command exited (with code {code}), "
            "so another process may have held it while the command was running; check "
            "the command's results",
        )
    raise SystemExit(code)


class Lease:
    def __init__(self, client: AsyncClient, key: str, ttl_s: float, timeout_s: float) -> None:
        self.name = render.quoted(key)
        self.grace_s = min(GRACE_S, ttl_s / 6)
        self._keys, self._key = client.exact, key_bytes(key)
        self._ttl_s, self._timeout_s = ttl_s, min(timeout_s, ttl_s / 3)
        # The random suffix distinguishes this holder from a later process with the same pid.
        self._holder_id = f"{socket.gethostname()}:{os.getpid()}:{secrets.token_hex(4)}".encode()
        self._is_ours = False  # also True if an attempt to acquire the lock has an unknown outcome
        self._may_renew = True
        self._version = 0
        self._until = 0.0

    @property
    def left_s(self) -> float:
        """The number of seconds for which the lock is still guaranteed to be ours."""
        # This never overestimates: we count the TTL from before the request was sent, the owners
        # from when they received it. Our timer also keeps running while the machine is suspended.
        return self._until - _now()

    async def acquire(self, wait_s: float) -> None:
        """Acquire the lock, retrying for `wait_s` seconds. On failure, raise the last error."""
        from dynamo_ray.errors import ConditionFailedError, DynamoError, OperationTimeoutError

        deadline, unknown = _now() + wait_s, 0
        while True:
            problem: Exception
            held = 0  # the version of another process's lock
            try:
                await self._hold(0, self._timeout_s)
                return
            except ConditionFailedError as error:
                held = error.version
                problem = CommandError(
                    Exit.NOT_MET,
                    f"the lock {self.name} {_held_by(error)}; try again later, or use --wait "
                    "SECONDS to wait longer for it",
                )
            except DynamoError as error:
                if not error.retryable:
                    raise
                problem = error
            unknown += isinstance(problem, OperationTimeoutError)
            is_unknown = isinstance(problem, OperationTimeoutError) and unknown < TRIES
            left_s = deadline - _now()
            if left_s <= 0 and not is_unknown:
                raise problem
            if held:
                with suppress(DynamoError):  # the next attempt reports it
                    await self._keys.wait(self._key, after=held, timeout_s=left_s)
                    continue
            await asyncio.sleep(RETRY_S)

    async def keep_alive(self) -> str:
        """Keep renewing the lock. Return an error message once it is lost or about to expire."""
        from dynamo_ray.errors import ConditionFailedError, DynamoError

        while True:
            await asyncio.sleep(self._ttl_s / 3)
            why = ""
            while not why or self.left_s > self.grace_s:
                try:
                    max_s = max(self.left_s - self.grace_s, self.grace_s / 3)
                    await self._hold(self._version, max_s)
                    break
                except ConditionFailedError as error:
                    return f"it {_held_by(error)}"
                except DynamoError as error:
                    why = f"it could not be renewed: {error}"
                await asyncio.sleep(self._ttl_s / 60)
            else:
                return why

    async def release(self) -> bool:
        """Release the lock. Return False if it had already been lost or was never acquired."""
        from dynamo_ray.errors import ConditionFailedError, DynamoError

        if not self._is_ours:
            return False
        problem: DynamoError | None = None
        for _ in range(TRIES):
            try:
                await self._keys.delete(
                    self._key, if_version=self._version, timeout_s=self._timeout_s
                )
                return True
            except ConditionFailedError:
                with suppress(DynamoError):
                    found = await self._keys.get(self._key, timeout_s=self._timeout_s)
                    if found.value != self._holder_id:
                        return problem is not None  # an earlier attempt deleted the key
                    self._version = found.version
            except DynamoError as error:
                problem = error
        render.log(
            f"cannot release the lock {self.name} ({problem}); it expires in {self._ttl_s:g} s"
        )
        return True

    async def _hold(self, version: int, max_s: float) -> None:
        from dynamo_ray.errors import ConditionFailedError, OperationTimeoutError

        timeout_s = min(self._timeout_s, max_s)
        while True:
            sent_at = _now()
            try:
                written = await self._write(version, timeout_s)
            except ConditionFailedError as error:
                held: ConditionFailedError | ExactFound = error
                if error.version and error.value is None:
                    held = await self._keys.get(self._key, timeout_s=timeout_s)
                if held.value != self._holder_id:
                    self._is_ours = False
                    raise
                version = held.version  # an earlier attempt took effect, but its answer was lost
            except (OperationTimeoutError, asyncio.CancelledError) as error:
                self._is_ours |= getattr(error, "maybe_applied", True)
                raise
            else:
                self._version, self._until = written.version, sent_at + self._ttl_s
                self._is_ours = True
                return

    async def _write(self, version: int, timeout_s: float) -> ExactWritten:
        """Take the lock if `version` is 0, and otherwise renew it."""
        from dynamo_ray.errors import BadRequestError

        if version and self._may_renew:
            try:
                return await self._keys.renew(
                    self._key, self._ttl_s, if_version=version, timeout_s=timeout_s
                )
            except BadRequestError:  # some members run an earlier release
                self._may_renew = False
        return await self._keys.put(
            self._key, self._holder_id, if_version=version, ttl_s=self._ttl_s, timeout_s=timeout_s
        )


async def _run(argv: Sequence[str], lease: Lease) -> int:
    """Run a command while renewing the lock, and return the command's exit code.

    If the lock is lost, kills the command and raises CommandError.
    """
    # On a terminal, the command stays in the foreground process group to get input and Ctrl-C.
    # Otherwise it gets its own group, so that its children can be terminated with it.
    has_group = not sys.stdin.isatty()
    children: list[asyncio.subprocess.Process] = []
    early: list[int] = []  # signals that came before the command was started

    def send(signum: int) -> None:
        if not children:
            early.append(signum)
        for child in children:
            with suppress(ProcessLookupError):
                os.killpg(child.pid, signum) if has_group else child.send_signal(signum)

    with _signals_forwarded(send, has_group):
        children.append(await _spawn(argv, has_group))
        for signum in early:
            send(signum)
        exited, renewing = (
            asyncio.create_task(children[0].wait()),
            asyncio.create_task(lease.keep_alive()),
        )
        await asyncio.wait({exited, renewing}, return_when=asyncio.FIRST_COMPLETED)
        if exited.done():
            renewing.cancel()
            code = exited.result()
            return 128 - code if code < 0 else code  # as a shell reports a signal
        message = f"the lock {lease.name} is lost: {renewing.exception() or renewing.result()}"
        render.log(f"{message}; terminating the command", "red")
        send(signal.SIGTERM)
        grace_s = min(lease.grace_s, max(lease.left_s, lease.grace_s / 3))
        await asyncio.wait({exited}, timeout=grace_s)
        send(signal.SIGKILL)
        await exited
    raise CommandError(
        Exit.DEGRADED,
        f"the command was terminated because {message}; check what {render.quoted(argv[0])} left "
        "unfinished before you run it again",
    )


async def _spawn(argv: Sequence[str], has_group: bool) -> asyncio.subprocess.Process:
    try:
        return await asyncio.create_subprocess_exec(*argv, process_group=0 if has_group else None)
    except OSError as error:
        message = f"{argv[0]} cannot be run: {error.strerror or error}"
        raise UsageError(message) from error


@contextmanager
def _signals_forwarded(send: Callable[[int], None], has_group: bool) -> Iterator[None]:
    loop = asyncio.get_running_loop()
    handled = [signum for signum in FORWARDED if signal.getsignal(signum) != signal.SIG_IGN]
    for signum in handled:
        if signum == signal.SIGINT and not has_group:
            loop.add_signal_handler(
                signum, lambda: None
            )  # the terminal sends it to the command, too
        else:
            loop.add_signal_handler(signum, send, signum)
    try:
        yield
    finally:
        for signum in handled:
            loop.remove_signal_handler(signum)


def _held_by(error: ConditionFailedError) -> str:
    if not error.version:
        return "has expired, or was released by another process"
    return f"is held by {render.preview(error.value) if error.value else 'another process'}"


def _now() -> float:
    """Return monotonic time in seconds, including time in suspend if the system supports that."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
