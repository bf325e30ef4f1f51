"""The `lock` command, which runs a command under a cluster-wide lock, like flock(1).

The lock is a linearizable key with a TTL. If its renewal fails, the job is terminated before
the lock can expire and pass to another process. See job.py and supervisor.py.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from dynamo_ray.errors import DynamoError, LockBusyError, LockLostError

from .. import render
from ..add_ons import redis_databases
from ..connect import connected
from ..exits import CommandError, Exit, UsageError
from ..options import TIMEOUT, Target, key_bytes, option, required
from .exact import EXACT_KEY

if TYPE_CHECKING:
    from dynamo_ray.client.async_client import AsyncClient
    from dynamo_ray.client.exact.locks import AsyncLock

GONE_S = 0.1  # between SIGTERM and SIGKILL if another process may already have the lock
LINGER_S = 5.0  # after which the user is told why `lock` outlasts its command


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

    The lock is the exact key KEY. It is held until COMMAND and all processes that it
    started have ended.

    The exit code is that of COMMAND. If another process holds the lock, COMMAND is not run and the
    exit code is 10. If the lock is lost, COMMAND is terminated and the exit code is 9.
    """
    from dynamo_ray.core.client.lock import Terms

    redis_databases.check_key(key)
    if (path := shutil.which(words[0])) is None:
        raise UsageError(f"command not found: {render.quoted(words[0])}; check its name and PATH")
    if os.getpid() == 1:  # it would ignore the signal while it waits, and then start the job
        signal.signal(signal.SIGTERM, lambda signum, _: os._exit(128 + signum))
    name, code = render.quoted(key), 0
    async with connected(target) as (client, _):
        exact = client.with_options(timeout_s=min(timeout or client.timeout_s, ttl / 3)).exact
        held = exact.lock(key_bytes(key), ttl_s=ttl, wait_s=wait)
        try:
            async with held:
                gone = asyncio.create_task(_why_gone(client, key_bytes(key), held))
                try:
                    code = await _run(path, words, held, gone, name, Terms(ttl, wait).notice_s)
                finally:
                    gone.cancel()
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


async def _why_gone(client: AsyncClient, key: bytes, held: AsyncLock) -> str:
    """Wait until somebody deletes or overwrites the lock, which a renewal would notice late."""
    version, own = held.version, held._driver.machine.value
    while True:
        with suppress(DynamoError):
            found = await client.exact.wait(key, after=version)
            if found.value is None:
                return "it has expired, or was released by another process"
            if found.value != own:
                return f"it {_held_by(found.value)}"
            version = found.version
        await asyncio.sleep(GONE_S)


def _why_lost(held: AsyncLock) -> str:
    try:
        held.check()
    except LockLostError as error:
        return f"it {_held_by(error.holder)}" if error.holder else error.reason
    return "it could not be renewed in time"


async def _run(
    path: str,
    argv: Sequence[str],
    held: AsyncLock,
    gone: asyncio.Task[str],
    name: str,
    notice_s: float,
) -> int:
    """Run a job under the lock, and return its command's exit code.

    If the lock is lost, kills the job within `notice_s` and raises CommandError.
    """
    from .job import Job
    from .supervisor import CHECK_S, now_s

    def extend() -> float:
        expires_at = now_s() + held.left_s
        kill_at = expires_at - notice_s / 3  # killing takes time, too
        job.end_at(expires_at - notice_s, kill_at)
        return kill_at

    job, cause = Job(), "its supervising process was killed"
    kill_at, seen_at = extend(), now_s()
    async with job.running(path, argv) as ended:
        while held.is_held and not (ended.done() or gone.done() or "expired" in job.reports):
            kill_at = extend()
            if "exited" not in job.reports:
                seen_at = now_s()
            elif now_s() > seen_at + LINGER_S:
                render.log(
                    f"the command has exited; holding {name} until its background processes end"
                )
                seen_at = float("inf")
            await asyncio.wait({ended, gone}, timeout=CHECK_S, return_when=asyncio.FIRST_COMPLETED)
        if "failed" in job.reports:
            raise UsageError(f"{argv[0]} cannot be run: {os.strerror(job.reports['failed'])}")
        if "expired" in job.reports or not ended.done():
            if gone.done() or held.left_s > notice_s:
                kill_at = min(kill_at, now_s() + GONE_S)
            job.end_at(0, kill_at)
            cause = f"the lock {name} is lost: {gone.result() if gone.done() else _why_lost(held)}"
            render.log(f"{cause}; terminating the command", "red")
            await asyncio.wait({ended}, timeout=max(0, kill_at - now_s()))
        elif "ended" in job.reports:
            return job.reports["exited"]
    raise CommandError(
        Exit.DEGRADED,
        f"the command was terminated because {cause}; check what {render.quoted(argv[0])} left "
        "unfinished before you run it again",
    )


def _held_by(holder: bytes) -> str:
    return f"is held by {render.preview(holder) if holder else 'another process'}"
