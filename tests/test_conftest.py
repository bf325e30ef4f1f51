"""Tests of the safeguards in conftest.py, such as the leak check and the timeout."""

import os
import re
import signal
import subprocess
import sys
import textwrap
from functools import partial
from pathlib import Path
from typing import Any

import pytest

pytestmark = pytest.mark.extended

MAY_WAIT = "import pytest; pytestmark = pytest.mark.extended\n"
CONFTEST = Path(__file__).with_name("conftest.py")
# Run in a single process, and in pytest-xdist workers as `make test` does.
HOW = pytest.mark.parametrize("how", [(), ("-n", "2")], ids=["alone", "in workers"])


def run(
    folder: Path, source: str, *options: str, grace_s: float = 60.0, **how: Any
) -> subprocess.CompletedProcess[str]:
    """Run pytest with our conftest.py on one test file that contains `source`.

    `grace_s` is how long that run waits for leftover processes. Pass 0 if they never exit.
    """
    patient = CONFTEST.read_text("utf-8").replace("GRACE_S = 10.0", f"GRACE_S = {grace_s}")
    (folder / "conftest.py").write_text(patient, "utf-8")
    (folder / "test_made_up.py").write_text(MAY_WAIT + textwrap.dedent(source), "utf-8")
    # As in pyproject.toml. These plugins would take most of the time.
    settings = (
        "[pytest]\nmarkers =\n ray\n extended\naddopts = -p no:langsmith_plugin -p no:anyio\n"
    )
    (folder / "pytest.ini").write_text(settings, "utf-8")
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *options, str(folder)]
    return subprocess.run(command, capture_output=True, text=True, cwd=folder, timeout=280, **how)


def is_alive(pid: int) -> bool:
    try:
        state = Path(f"/proc/{pid}/stat").read_text("utf-8").rpartition(")")[2].split()[0]
    except OSError:
        return False
    return state != "Z"


@pytest.mark.slow
@HOW
def test_pytest_reports_and_kills_leaked_processes(tmp_path: Path, how: tuple[str, ...]) -> None:
    """Both a leaked child and a detached daemon fail the run and are killed."""
    done = run(
        tmp_path,
        """
        import subprocess, time
        def test_leaves_a_child():
            child = subprocess.Popen(["sleep", "1000"])
            open("child", "w").write(str(child.pid))
        def test_leaves_a_daemon():
            subprocess.run("setsid sleep 1001 >/dev/null 2>&1 & echo $! >daemon", shell=True)
            daemon = f"/proc/{open('daemon').read().strip()}/cmdline"
            while not open(daemon).read().startswith("sleep"):  # it is still on its way there
                time.sleep(0.01)
        """,
        *how,
        grace_s=0,
    )
    assert done.returncode == 1, done.stdout
    assert "sleep 1000" in done.stdout and "sleep 1001" in done.stdout
    assert "2 passed, 1 error" in done.stdout
    assert not is_alive(int((tmp_path / "child").read_text()))
    assert not is_alive(int((tmp_path / "daemon").read_text()))


@pytest.mark.slow
def test_leftover_process_of_dead_worker_is_killed(tmp_path: Path) -> None:
    done = run(
        tmp_path,
        """
        import os, subprocess
        def test_dies():
            child = subprocess.Popen(["sleep", "1003"])
            open("child", "w").write(str(child.pid))
            os._exit(1)
        def test_passes(): ...
        """,
        "-n",
        "2",
        grace_s=0,
    )
    assert done.returncode == 1, done.stdout
    assert "sleep 1003" in done.stdout
    assert "1 failed, 1 passed, 1 error" in done.stdout
    assert not is_alive(int((tmp_path / "child").read_text()))


@pytest.mark.slow
@HOW
def test_process_leak_check_neither_reports_nor_kills_unrelated_processes(
    tmp_path: Path, how: tuple[str, ...]
) -> None:
    """Neither an unrelated process nor another pytest-xdist worker counts as leaked."""
    stranger = subprocess.Popen(["sleep", "1002"], env={"PATH": os.environ["PATH"]})
    try:
        done = run(
            tmp_path,
            """
            import os, subprocess, time
            def test_cleans_up():
                subprocess.run(["true"])
                subprocess.Popen(["true"])  # ended, not reaped: nothing that runs
                open("done", "w").close()
            def test_takes_longer_in_the_other_worker():
                while not os.path.exists("done"):
                    time.sleep(0.01)
                time.sleep(0.5)
            """,
            *how,
        )
        assert done.returncode == 0, done.stdout
        assert stranger.poll() is None
    finally:
        stranger.kill()
        stranger.wait()


def test_ray_tests_are_ordered_last(tmp_path: Path) -> None:
    done = run(
        tmp_path,
        """
        import pytest
        @pytest.mark.ray
        def test_c(real_cluster): ...
        @pytest.mark.ray
        def test_d(ray_here): ...
        @pytest.mark.ray
        def test_a(): ...
        def test_b(): ...
        """,
        "--collect-only",
        "-q",
    )
    assert re.findall(r"::test_(\w)", done.stdout) == ["b", "a", "d", "c"]


def test_pytest_accepts_the_options_seeds_and_rewrite(tmp_path: Path) -> None:
    source = """
        def test_options(seeds, rewrite):
            assert (len(seeds), rewrite) == (7, True)
        """
    assert run(tmp_path, source, "--seeds", "7", "--rewrite").returncode == 0
    assert run(tmp_path, source).returncode == 1


@pytest.mark.slow
@HOW
def test_a_test_that_hangs_fails_and_the_others_still_run(
    tmp_path: Path, how: tuple[str, ...]
) -> None:
    """The timeout works in asyncio and uvloop (idle or busy), in teardown and without a loop."""
    done = run(
        tmp_path,
        """
        import asyncio, os, signal, threading, time
        import pytest, uvloop

        def hang():
            # The alarm rings once the test hangs, however long a busy machine takes until then.
            threading.Timer(0.1, os.kill, (os.getpid(), signal.SIGALRM)).start()

        async def idle():
            hang()
            await asyncio.Event().wait()

        async def busy():
            hang()
            while True:
                time.sleep(0.01)
                await asyncio.sleep(0)

        @pytest.mark.parametrize("loop", [asyncio, uvloop])
        @pytest.mark.parametrize("wait", [idle, busy])
        def test_hangs(loop, wait):
            loop.run(wait())

        def test_hangs_without_a_loop():
            hang()
            time.sleep(1000)

        @pytest.fixture
        def outer():
            yield
            open("outer", "w").close()

        @pytest.fixture
        def inner(outer):
            yield
            uvloop.run(idle())

        def test_hangs_in_teardown(inner): ...
        def test_does_not_hang(): ...
        """,
        "--timeout=250",
        "--timeout-method=signal",
        *how,
    )
    assert "5 failed, 2 passed, 1 error" in done.stdout, done.stdout
    assert done.stdout.count("Timeout (>250.0s)") >= 6
    assert (tmp_path / "outer").exists()


def test_slow_test_fails_at_timeout(tmp_path: Path) -> None:
    done = run(tmp_path, "import time\ndef test_hangs(): time.sleep(1000)", "--timeout=0.3")
    assert "1 failed" in done.stdout and "Timeout (>0.3s)" in done.stdout


@pytest.mark.slow
@HOW
def test_sigint_reaches_tests_run_as_a_background_job(tmp_path: Path, how: tuple[str, ...]) -> None:
    """SIGINT reaches tests and their children even in a background job, as in `make test &`."""
    done = run(
        tmp_path,
        """
        import os, signal, subprocess, pytest
        def test_interrupt():
            with pytest.raises(KeyboardInterrupt):
                os.kill(os.getpid(), signal.SIGINT)
            assert subprocess.run(["sh", "-c", "kill -INT $$"]).returncode == -signal.SIGINT
        """,
        *how,
        preexec_fn=partial(signal.signal, signal.SIGINT, signal.SIG_IGN),
    )
    assert "1 passed" in done.stdout, done.stdout


def test_quick_test_that_waits_in_real_time_fails(tmp_path: Path) -> None:
    source = """
        import asyncio, subprocess, threading, time, uvloop
        from tests.support.loopback import run
        pytestmark = []
        @pytest.fixture(scope="module")
        def slept(): time.sleep(0.001)
        def test_sleep(): time.sleep(0.001)
        def test_fixture(slept): ...
        def test_again(slept): ...
        def test_event(): threading.Event().wait(0.001)
        def test_asyncio(): asyncio.run(asyncio.sleep(0.05))
        def test_uvloop(): uvloop.run(asyncio.sleep(0.001))
        def test_virtual_time(): run(asyncio.sleep(5))
        def test_limit_for_a_hang(): asyncio.run(asyncio.wait_for(asyncio.sleep(0), 600))
        def test_child(): subprocess.run(["sleep", "0.1"], timeout=600)
        @pytest.mark.extended
        def test_marked(): time.sleep(0.001)
        """
    output = run(tmp_path, source).stdout
    failed = re.findall(r"FAILED \S+::test_(\w+)", output)
    assert failed == ["sleep", "fixture", "again", "event", "asyncio", "uvloop"]
    assert "4 passed" in output


def test_stale_seed_fails_without_a_search(tmp_path: Path) -> None:
    source = """
        def test_guard(first_seed):
            first_seed(lambda seed: print("tried", seed) or seed == 1)
        """
    output = run(tmp_path, source).stdout
    assert "1 failed" in output and "--rewrite" in output and "tried 1" not in output
