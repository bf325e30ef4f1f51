"""The `lock` command, which runs a command under a cluster-wide lock, like flock(1).

The lock is a linearizable key with a TTL. If its renewal fails, the command is terminated before
the lock can expire and pass to another process.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from dynamo_ray.errors import LockBusyError, LockLostError

from .. import render
from ..connect import connected
from ..exits import CommandError, Exit, UsageError
from ..options import TIMEOUT, Target, key_bytes, option, required
from .exact import EXACT_KEY

if TYPE_CHECKING:
    from dynamo_ray.client.exact.locks import AsyncLock

FORWARDED = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


async def lock(
    target: Target,
    key: str = EXACT_KEY,
    words: list[str] = required("COMMAND", "The command to run, after --.", empty=True),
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
    timeout: float | None = TIMEOUT,
) -> None:
    """Run a command under a lock, as in `dynamo-ray lock nightly -- ./report`.

    The lock is the exact (linearizable) key KEY. It is renewed while COMMAND runs, then released.
    The exit code is that of COMMAND. If another process holds the lock, COMMAND is not run and the
    exit code is 10. If the lock is lost, COMMAND is terminated and the exit code is 9.
    """
    from dynamo_ray.core.client.lock import Terms

    if shutil.which(words[0]) is None:
        raise UsageError(f"command not found: {render.quoted(words[0])}; check its name and PATH")
    name, code = render.quoted(key), 0
    async with connected(target) as (client, _):
        exact = client.with_options(timeout_s=min(timeout or client.timeout_s, ttl / 3)).exact
        held = exact.lock(key_bytes(key), ttl_s=ttl, wait_s=wait)
        try:
            async with held:
                code = await _run(words, held, name, Terms(ttl, wait).notice_s)
        except LockBusyError as error:
            raise CommandError(
                Exit.NOT_MET,
                f"the lock {name} {_held_by(error.holder)}; try again later, or use --wait "
                "SECONDS to wait longer for it",
            ) from None
        except LockLostError:
            raise CommandError(
                Exit.DEGRADED,
                f"the lock {name} was lost before the command exited (with code {code}), "
                "so another process may have held it while the command was running; check "
                "the command's results",
            ) from None
        finally:
            if problem := held.release_error:
                render.log(f"cannot release the lock {name} ({problem}); it expires in {ttl:g} s")
    raise SystemExit(code)


async def _why_lost(held: AsyncLock) -> str:
    """Wait until the lock is lost, and return the reason."""
    try:
        while True:
            await held.wait_lost()
            held.check()
    except LockLostError as error:
        return f"it {_held_by(error.holder)}" if error.holder else error.reason


async def _run(argv: Sequence[str], held: AsyncLock, name: str, grace_s: float) -> int:
    """Run a command under the lock, and return the command's exit code.

    If the lock is lost, kills the command within `grace_s` and raises CommandError.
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
        exited, lost = asyncio.create_task(children[0].wait()), asyncio.create_task(_why_lost(held))
        await asyncio.wait({exited, lost}, return_when=asyncio.FIRST_COMPLETED)
        if exited.done():
            lost.cancel()
            code = exited.result()
            return 128 - code if code < 0 else code  # as a shell reports a signal
        message = f"the lock {name} is lost: {lost.result()}"
        render.log(f"{message}; terminating the command", "red")
        send(signal.SIGTERM)
        await asyncio.wait({exited}, timeout=min(grace_s, max(held.left_s, grace_s / 3)))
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
        raise UsageError(f"{argv[0]} cannot be run: {error.strerror or error}") from error


@contextmanager
def _signals_forwarded(send: Callable[[int], None], has_group: bool) -> Iterator[None]:
    loop = asyncio.get_running_loop()
    handled = [signum for signum in FORWARDED if signal.getsignal(signum) != signal.SIG_IGN]
    for signum in handled:
        if signum == signal.SIGINT and not has_group:
            loop.add_signal_handler(signum, lambda: None)  # the terminal signals the command, too
        else:
            loop.add_signal_handler(signum, send, signum)
    try:
        yield
    finally:
        for signum in handled:
            loop.remove_signal_handler(signum)


def _held_by(holder: bytes) -> str:
    return f"is held by {render.preview(holder) if holder else 'another process'}"
