"""Runs a benchmark's worker with the dynamo_ray of another installed checkout."""

import multiprocessing
import os
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

ANSWER_S = 300
STOP_S = 90

Ask = Callable[..., Any]
"""Sends its arguments to the worker, and returns the answer."""


@contextmanager
def worker_of(python: str, module: str, *arguments: str) -> Iterator[Ask]:
    """Run a worker with the interpreter `python` for the duration of the block."""
    ours, theirs = multiprocessing.Pipe()

    def ask(*request: Any) -> Any:
        ours.send(request)
        if not ours.poll(ANSWER_S):
            raise SystemExit(
                f"{python} did not answer within {ANSWER_S} s; try a less busy machine"
            )
        try:
            answer = ours.recv()
        except EOFError, ConnectionError:
            raise SystemExit(f"the worker of {python} has failed; see its error above") from None
        if isinstance(answer, Exception):
            raise answer
        return answer

    with tempfile.TemporaryDirectory() as folder:
        # The worker must find these benchmarks, but not the dynamo_ray that lies next to them.
        Path(folder, "benchmarks").symlink_to(Path(__file__).resolve().parents[1])
        process = subprocess.Popen(
            [os.path.abspath(python), "-m", module, str(theirs.fileno()), *arguments],
            cwd=folder,
            env={name: value for name, value in os.environ.items() if name != "PYTHONPATH"},
            pass_fds=[theirs.fileno()],
        )
        theirs.close()
        try:
            yield ask
        finally:
            ours.close()
            try:
                process.wait(STOP_S)
            finally:
                process.kill()
