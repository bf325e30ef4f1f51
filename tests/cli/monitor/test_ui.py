"""Tests of `dynamo-ray ui` and of the live page that the demo serves."""

import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Iterator
from typing import Any
from urllib.error import HTTPError

import pytest

from cli.demo.demo_page import demo_page
from cli.monitor.metrics import PORT as METRICS_PORT
from tests.cli.conftest import IN_A_PROCESS, ROOT, Command
from tests.support.loopback import Threaded

pytestmark = pytest.mark.extended

LOOPBACK = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def get(address: str) -> str:
    with LOOPBACK.open(address, timeout=30) as answer:
        return str(answer.read().decode())


def summary_at(link: str) -> dict[str, Any]:
    """Fetch the page's story.json, waiting until it has a first sample of the cluster."""
    deadline = time.monotonic() + 100
    while not (data := json.loads(get(f"{link}story.json")))["at"]:
        assert time.monotonic() < deadline, data
        time.sleep(0.05)
    return dict(data)


SEEN_BY_OTHERS = (
    "import dynamo_ray.monitor.site as service; service.is_loopback = lambda host: False; "
)


@pytest.fixture
def running(carts: Threaded, request: pytest.FixtureRequest) -> Iterator[subprocess.Popen[str]]:
    code = IN_A_PROCESS.format(root=str(ROOT))
    code = code.replace("from cli", f"{getattr(request, 'param', '')}from cli")
    process = subprocess.Popen(
        [sys.executable, "-c", code, "ui", "--listen", "0"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=os.environ,
        text=True,
    )
    yield process
    process.kill()
    process.communicate()


def test_ui_serves_page_until_interrupted(running: subprocess.Popen[str]) -> None:
    assert running.stdout is not None
    link = running.stdout.readline().strip()
    assert link.startswith("http://127.0.0.1:")
    assert '<script type="module" src="page/page.js">' in get(link)
    for _ in range(300):  # a member that answers one poll late does not count as up
        totals, verdict = (summary := summary_at(link))["totals"], summary["verdict"]
        is_well = verdict["level"] == "good" or "short of CPU time" in str(verdict)
        if is_well and totals["nodes_up"] == 5:
            break
        time.sleep(0.2)
    assert is_well and totals["nodes_up"] == totals["nodes"] == 5
    running.send_signal(signal.SIGINT)
    assert running.wait(60) == 0
    assert running.communicate()[1].endswith("until you press Ctrl-C:\n")  # no traceback follows


@pytest.mark.parametrize("running", [SEEN_BY_OTHERS], indirect=True)
def test_ui_requires_token_if_reachable_by_others(running: subprocess.Popen[str]) -> None:
    assert running.stdout is not None
    link = running.stdout.readline().strip()
    assert re.fullmatch(r"http://127\.0\.0\.1:\d+/\?token=[0-9a-f]{32}", link)
    with pytest.raises(HTTPError, match="401"):
        get(link.partition("?")[0])


def test_ui_without_cluster_exits_7(dr: Command) -> None:
    done = dr("ui")
    assert done.code == 7 and done.out == b"" and "dynamo-ray start" in done.err


def test_demo_web_page_shows_the_events_and_the_final_message(carts: Threaded) -> None:
    with demo_page("carts", wanted=True) as page:
        assert f":{METRICS_PORT}/" not in page.link, "this port is for `metrics --listen`"
        page.note("kill -9 1234")
        data = summary_at(page.link)
        assert [event["text"] for event in data["events"]] == ["kill -9 1234"]
        assert data["ended"] == ""
        page.end("All is over.")
        page.end("It was interrupted.")
        last = summary_at(page.link)
        assert last["ended"] == "All is over."
        time.sleep(1.2)  # longer than the polling interval
        assert summary_at(page.link)["at"] == last["at"]
    assert "page" not in {thread.name for thread in threading.enumerate()}


def test_disabled_demo_web_page_has_no_url_and_ignores_events() -> None:
    with demo_page("carts", wanted=False) as page:
        page.note("unheard")
        page.end("unheard")
        assert page.link == ""
