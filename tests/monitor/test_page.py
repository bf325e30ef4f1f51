"""Tests of the live page in a real browser. Needs Playwright and Chromium."""

import asyncio
import os
import re
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.admin.status import NodeStatus
from dynamo_ray.monitor.access import Access
from dynamo_ray.monitor.http_server import Server
from dynamo_ray.monitor.polling import Poller
from dynamo_ray.monitor.site import Site
from tests.monitor.samples import coordinator, counts, node, sample

playwright = pytest.importorskip("playwright.sync_api", reason="playwright is not installed")
expect = playwright.expect
expect.set_options(timeout=60_000)
CHROMIUM = next(
    filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), ""
)
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not CHROMIUM, reason="no Chromium is installed")]
# If set, a screenshot of each test is saved in this folder.
PICTURES = os.environ.get("DYNAMO_RAY_TEST_PICTURES")


class Served:
    """Serves the live page from a thread, without a cluster. Tests fill in its history."""

    def __init__(self) -> None:
        self.poller = Poller(self._nobody)
        self.asked: list[Any] = []
        self.hangs_up = False
        self._site = Site(self.poller, Access(True))
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self.port = self._do(self._open())

    async def _open(self) -> int:
        self._server = Server(self._heard)
        return await self._server.open("127.0.0.1", 0)

    def end(self) -> None:
        self._do(self._server.close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def remember(
        self,
        nodes: int = 3,
        partitions: int = 64,
        away: str = "",
        name: str = "carts",
        puts: int = 100,
        seconds: int = 120,
    ) -> None:
        """Add `seconds` of history up to now, with member `away` down for the last third."""
        owners = tuple(
            tuple(f"n{(place + copy) % nodes + 1}" for copy in range(3))
            for place in range(partitions)
        )
        now = time.time()
        for second in range(seconds):
            these = [node(f"n{number + 1}", zone=name) for number in range(nodes)]
            pool = [coordinator(uptime_s=float(second))]
            metrics = {"c1": counts(puts * second // 10)}
            if second >= seconds * 2 // 3:
                these = [NodeStatus(away, "down") if one.name == away else one for one in these]
                if away == "c1":
                    pool, metrics = [coordinator(state="silent", pid=0)], {}
            one = sample(now - seconds + 1 + second, *these, owners=owners, coordinators=pool)
            one = replace(one, metrics=metrics)
            status = replace(one.status, name=name, partitions=partitions)
            self.poller.history.add(replace(one, status=status))

    async def _nobody(self) -> Any:
        raise LookupError("nobody is asked")

    def _heard(self, request: Any) -> Any:
        self.asked.append(request)
        if self.hangs_up:
            request.transport.abort()
        return self._site(request)

    def _do(self, work: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(60)


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    with playwright.sync_playwright() as player:
        started = player.chromium.launch(executable_path=CHROMIUM)
        yield started
        started.close()


@pytest.fixture
def served() -> Iterator[Served]:
    server = Served()
    yield server
    server.end()


Show = Callable[..., Any]


@pytest.fixture
def show(browser: Any, served: Served, request: pytest.FixtureRequest) -> Iterator[Show]:
    """A function that opens the page. Browser errors and requests to other hosts fail the test."""
    opened = []

    def opens(width: int = 1280, **options: Any) -> Any:
        context = browser.new_context(viewport={"width": width, "height": 800}, **options)
        context.set_default_timeout(60_000)
        page = context.new_page()
        wrong: list[str] = []
        page.on("pageerror", lambda error: wrong.append(str(error)))
        page.on(
            "console",
            lambda message: wrong.append(message.text) if message.type == "error" else None,
        )
        page.on(
            "request",
            lambda one: (
                wrong.append(one.url) if f"127.0.0.1:{served.port}/" not in one.url else None
            ),
        )
        page.goto(f"http://127.0.0.1:{served.port}/")
        opened.append((page, wrong))
        return page

    yield opens
    for page, wrong in opened:
        if PICTURES:
            name = request.node.name.replace("/", "-")
            page.screenshot(path=str(Path(PICTURES, f"{name}.png")), full_page=True)
        page.context.close()
        assert [one for one in wrong if "ERR_EMPTY_RESPONSE" not in one] == []


@pytest.mark.parametrize("width", [900, 1280])
def test_page_shows_dead_data_and_a_wrong_clock(served: Served, show: Show, width: int) -> None:
    memory = {"used": 9e8, "bound": 1e9, "live": 2e8, "dead": 6e8, "kept_for_backups": 5e8}
    nodes = [node(f"n{at}", memory=memory | {"is_nearly_full": True}) for at in (1, 2, 3)]
    nodes[1] = replace(nodes[1], machine="east", clock_offset_s=90.0)
    for ago_s in range(20, 0, -1):
        one = sample(time.time() - ago_s, *nodes)
        served.poller.history.add(replace(one, status=replace(one.status, grace_s=864_000)))
    page = show(width)
    expect(page.locator("#sentence")).to_contain_text("the time is wrong on east")
    expect(page.locator("#rows")).to_contain_text("200 MB600 MB")
    expect(page.locator("body")).to_contain_text("times.grace_s=3600")
    assert page.evaluate("document.documentElement.scrollWidth") <= width


def test_page_opened_later_shows_past_events(served: Served, show: Show) -> None:
    served.remember(away="n2")
    served.poller.notes.append((time.time() - 41, "somebody said kill -9"))
    page = show()
    expect(page.locator("#sentence")).to_have_text("n2 is down; reads and writes go on.")
    expect(page.locator("#events li").first).to_contain_text("n2 does not answer any more")
    expect(page.locator("#events li").nth(1)).to_contain_text("somebody said kill -9")
    expect(page.locator("#rows tr.away")).to_contain_text("n2down")
    expect(page.locator("#heals")).to_contain_text("until it is started again")
    assert page.title().endswith("carts: n2 is down; reads and writes go on.")


def test_page_shows_the_metrics_of_a_moment_selected_in_the_chart(
    served: Served, show: Show
) -> None:
    served.remember(away="n2")
    page = show()
    chart, summary = page.locator("#chart"), page.locator("#reading")
    expect(summary).to_contain_text("Now")
    expect(summary).to_contain_text("n2 down")
    box = chart.bounding_box()
    chart.click(position={"x": box["width"] * 0.3, "y": 100})
    page.mouse.move(0, 0)
    expect(summary).not_to_contain_text("n2")
    expect(page.locator("#much")).to_have_text("64")  # all partitions had all replicas then
    page.get_by_role("button", name="Back to now").click()
    expect(summary).to_contain_text("n2 down")
    for _ in range(50):  # the same with the keyboard
        page.keyboard.press("ArrowLeft")
    expect(summary).not_to_contain_text("n2")
    page.keyboard.press("Escape")
    expect(summary).to_contain_text("Now")


def test_page_shows_partitions_of_node_and_owners_of_partition(served: Served, show: Show) -> None:
    served.remember(nodes=4, away="n2")
    page = show()
    expect(page.locator("#what")).to_contain_text("of 64 partitions lack a copy just now")
    page.locator("#nodes").get_by_role("button", name="n3").click()
    expect(page.locator("#what")).to_have_text("partitions have a copy on n3")
    expect(page.locator("#much")).to_have_text("48")
    page.locator("#ring").press("ArrowRight")
    expect(page.locator("#what")).to_have_text("have partition 0")
    expect(page.locator("#much")).to_have_text("n1\nn2 (down)\nn3")


@pytest.mark.parametrize(
    "width, nodes, partitions, scheme",
    [
        (360, 3, 64, "dark"),
        (360, 30, 4096, "light"),
        (820, 30, 64, "light"),
        (1800, 30, 64, "dark"),
    ],
)
def test_page_fits_window_width(
    served: Served, show: Show, width: int, nodes: int, partitions: int, scheme: str
) -> None:
    served.remember(nodes, partitions, away="n3", seconds=30)
    page = show(width, color_scheme=scheme)
    expect(page.locator("#rows tr")).to_have_count(nodes + 1)
    assert page.evaluate("document.documentElement.scrollWidth") == width


def test_cluster_name_is_shown_as_plain_text(served: Served, show: Show) -> None:
    name = "<img src=x onerror=alert(1)>"
    served.remember(name=name)
    page = show()
    expect(page.locator("#name")).to_have_text(name)
    expect(page.locator("img")).to_have_count(0)


def test_page_says_when_the_cluster_is_not_found_or_is_idle(served: Served, show: Show) -> None:
    served.poller.problem = "no cluster runs here"
    page = show()
    expect(page.locator("#sentence")).to_have_text("Waiting for the cluster: no cluster runs here")
    expect(page.locator("#members")).to_be_hidden()
    served.remember(puts=0)
    expect(page.locator("#sentence")).to_have_text("All is well; nobody reads or writes just now.")


def test_page_shows_latency_text_and_chart_even_if_there_was_only_one_request(
    served: Served, show: Show
) -> None:
    served.remember(puts=1, seconds=15)
    page = show()
    expect(page.locator("#tiles")).to_contain_text(re.compile("of 1 request(?!s)"))
    expect(page.locator("#chart path.p99")).to_have_attribute("d", re.compile("h3"))


def test_page_reports_that_no_coordinator_answers(served: Served, show: Show) -> None:
    served.remember(away="c1")
    page = show()
    expect(page.locator("#tiles")).to_contain_text("no coordinator answers")
    expect(page.locator("#rows tr.away")).to_contain_text("c1silent")
    expect(page.locator("#heals")).to_contain_text("until its process goes on")


def test_page_shows_an_alert_while_its_web_server_is_down(served: Served, show: Show) -> None:
    served.remember()
    page = show()
    expect(page.locator("#sentence")).to_contain_text("All is well")
    served.hangs_up = True
    expect(page.get_by_role("alert")).to_contain_text("No answer since")
    expect(page.locator("#sentence")).to_contain_text("All is well")
    served.hangs_up = False
    expect(page.get_by_role("alert")).to_be_hidden(timeout=60_000)


def test_page_stops_polling_once_the_server_reports_that_the_demo_cluster_has_ended(
    served: Served, show: Show
) -> None:
    served.remember(away="n2", seconds=300)
    page = show()
    served.poller.ended = "The demo has ended."
    expect(page.locator("#lost")).to_have_text("The demo has ended.")
    expect(page.locator("#ranges [aria-pressed=true]")).to_have_text("10 min")
    served.asked.clear()
    page.wait_for_timeout(1500)
    assert served.asked == []
    expect(page.locator("#events li").first).to_contain_text("n2")


def test_hidden_tab_sends_no_requests(served: Served, show: Show) -> None:
    served.remember()
    page = show()
    expect(page.locator("#sentence")).to_contain_text("All is well")
    hide = """is => { Object.defineProperty(document, "hidden", {value: is, configurable: true});
                      document.dispatchEvent(new Event("visibilitychange")); }"""
    page.evaluate(hide, True)
    page.wait_for_timeout(300)
    served.asked.clear()
    page.wait_for_timeout(1500)
    assert served.asked == []
    with page.expect_request("**/story.json*"):
        page.evaluate(hide, False)
