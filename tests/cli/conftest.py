"""Fixtures that run the command line against a real cluster of servers over loopback."""

import io
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from cli.main import run
from dynamo_ray.core.settings import Settings, Times
from dynamo_ray.profiles.files import Profile, save_profile
from tests.cli.fake_ray import alive, fake  # noqa: F401 (fixtures)
from tests.support.loopback import Threaded

ROOT = Path(__file__).resolve().parents[2]
IN_A_PROCESS = "import sys; sys.path.insert(0, {root!r}); from cli.main import run; run()"


@dataclass(frozen=True)
class Ran:
    """The exit code, stdout and stderr of a command."""

    code: int
    out: bytes
    err: str

    @property
    def json(self) -> Any:
        return json.loads(self.out)

    @property
    def lines(self) -> list[Any]:
        return [json.loads(line) for line in self.out.splitlines()]


Command = Callable[..., Ran]


def soon(look: Callable[[], Ran], is_so: Callable[[Ran], bool]) -> Ran:
    """Repeat `look` until its result satisfies `is_so` or 200 s pass; return the last result."""
    deadline = time.monotonic() + 200
    while not is_so(seen := look()) and time.monotonic() < deadline:
        time.sleep(0.02)
    return seen


@pytest.fixture(autouse=True)
def at_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Give the test its own home directory for profiles, and clear our environment variables."""
    folder = tmp_path / "home"
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(folder))
    for name in ("DYNAMO_RAY_CLUSTER", "DYNAMO_RAY_TOKEN", "RAY_ADDRESS", "FORCE_COLOR"):
        monkeypatch.delenv(name, raising=False)
    return folder


@pytest.fixture
def dr(capsysbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch) -> Command:
    """A function that runs the CLI in this process: `dr("get", "k")` is `dynamo-ray get k`."""

    def command(*arguments: str, stdin: bytes = b"") -> Ran:
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin)))
        with pytest.raises(SystemExit) as ended:
            run(arguments)
        out, err = capsysbinary.readouterr()
        assert b"Traceback" not in err
        return Ran(int(ended.value.code or 0), out, err.decode())

    return command


@pytest.fixture
def dr_in_a_process() -> Command:
    """A function that runs the CLI in a subprocess and captures its output."""

    def command(*arguments: str, code: str = IN_A_PROCESS, **environment: str) -> Ran:
        done = subprocess.run(
            [sys.executable, "-c", code.format(root=str(ROOT)), *arguments],
            env={**os.environ, **environment},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=280,
            check=False,
        )
        return Ran(done.returncode, done.stdout, done.stderr.decode())

    return command


@pytest.fixture(scope="module")  # not wider: tests in virtual time replace the clocks
def served(
    tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
) -> Iterator[Threaded]:
    """A five-node cluster that a module's tests share. Each test must use its own keys."""
    # Its members share a process with the tests, so a busy machine would make them suspect others.
    times = Times(suspect_s=60.0)
    settings = Settings(partitions=getattr(request.module, "PARTITIONS", 256), times=times)
    with Threaded(
        tmp_path_factory.mktemp("served"), zones=("a", "b"), settings=settings
    ) as threaded:
        yield threaded


@pytest.fixture
def carts(served: Threaded, at_home: Path) -> Threaded:
    """The shared cluster, healthy again after earlier tests, with a profile named `carts`."""
    served.run(served.cluster.healthy())
    return known_as("carts", served)


@pytest.fixture
def fragile(tmp_path: Path, at_home: Path) -> Iterator[Threaded]:
    """A cluster for a single test, which may break it."""
    with Threaded(tmp_path / "fragile", settings=Settings(partitions=32)) as threaded:
        yield known_as("fragile", threaded)


def known_as(name: str, threaded: Threaded) -> Threaded:
    cluster = threaded.cluster
    save_profile(Profile(name, cluster.config.cluster_id.hex(), threaded.address, cluster.token))
    return threaded
