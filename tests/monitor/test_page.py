"""Tests of the live page in a real browser. Needs Playwright and Chromium."""

import asyncio
import re
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from math import inf
from typing import Any

import pytest

from dynamo_ray.admin.status import NodeStatus
from dynamo_ray.monitor import site
from dynamo_ray.monitor.access import Access
from dynamo_ray.monitor.history import History
from dynamo_ray.monitor.http_server import Server
from dynamo_ray.monitor.polling import Poller
from dynamo_ray.monitor.site import Site
from tests.monitor.browser import MARKS, chromium, expect, save_picture
from tests.monitor.samples import UP, coordinator, counts, down, node, sample, served_by_nodes

pytestmark = MARKS
HIDE = """is => { Object.defineProperty(document, "hidden", {value: is, configurable: true});
                  document.dispatchEvent(new Event("visibilitychange")); }"""


class Served:
    """Serves the live page from a thread, without a cluster. Tests fill in its history."""

    def __init__(self) -> None:
        self.poller = Poller(self._nobody)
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

    def add(self, *nodes: NodeStatus, **given: Any) -> None:
        """Add a sample, a little over a second after the last."""
        latest = self.poller.history.latest
        one = sample(latest.at + 1.01 if latest else int(time.time()) + 0.2, *nodes, **given)
        self._loop.call_soon_threadsafe(self.poller.history.add, one)
        self._do(asyncio.sleep(0))

    async def _nobody(self) -> Any:
        raise LookupError("nobody is asked")

    def _heard(self, request: Any) -> Any:
        if self.hangs_up:
            request.transport.abort()
        return self._site(request)

    def _do(self, work: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(60)


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    with chromium() as started:
        yield started


@pytest.fixture
def served(monkeypatch: pytest.MonkeyPatch) -> Iterator[Served]:
    monkeypatch.setattr(site, "STALE_S", inf)  # nothing polls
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
        page.clock.install()  # it runs as usual, but tests can advance it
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
        save_picture(page, request.node.name)
        page.context.close()
        assert [one for one in wrong if "ERR_EMPTY_RESPONSE" not in one] == []


def fetches_in_a_minute(page: Any) -> int:
    page.evaluate("window.fetches = 0; window.fetch = async () => { fetches++; }; 0")
    page.clock.run_for(60_000)
    return page.evaluate("fetches")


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
    expect(page.locator("#heals")).to_contain_text("until it runs and can be reached")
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
    expect(page.locator("#up tr").last).to_have_text("2 of 3 upenough for R and W64")  # still now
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
    expect(page.locator("#what")).to_contain_text("of 64 partitions have a copy that is not up")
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
    expect(page.locator("#tiles")).to_contain_text("0 in a minuteof 1Fullest")
    expect(page.locator("#chart path.p99")).to_have_attribute("d", re.compile("h3"))


def test_page_reports_that_no_coordinator_answers(served: Served, show: Show) -> None:
    served.remember(away="c1")
    page = show()
    expect(page.locator("#tiles")).to_contain_text("no coordinator answers")
    expect(page.locator("#rows tr.away")).to_contain_text("c1silent")
    expect(page.locator("#heals")).to_contain_text("until its process goes on")
    expect(page.locator("main")).not_to_contain_text("writes go on")


@pytest.mark.parametrize("fault", ["server has ended", "poll has failed", "poll is old"])
def test_state_is_unknown_without_fresh_data(served: Served, show: Show, fault, monkeypatch):
    served.remember()
    page = show()
    expect(page.locator("#sentence")).to_contain_text("All is well")
    with monkeypatch.context() as patch:
        patch.setattr(served, "hangs_up", fault == "server has ended")
        patch.setattr(served.poller, "is_blind", fault == "poll has failed")
        patch.setattr(site, "STALE_S", -inf if fault == "poll is old" else inf)
        expect(page.get_by_role("alert")).to_contain_text(re.compile("No answer|Cannot watch"))
        expect(page).to_have_title("? carts: The cluster's state is unknown.")
        expect(page.locator("#verdict")).to_have_attribute("data-level", "unknown")
        expect(page.locator(".sign.up")).to_have_count(0)
        claims = re.compile(r"All is well|\d up|Nothing is missing|Now \d")
        expect(page.locator("main")).not_to_contain_text(claims)
        save_picture(page, fault)
    expect(page.get_by_role("alert")).to_be_hidden()
    expect(page.locator("#sentence")).to_contain_text("All is well")


def test_old_state_is_not_shown_for_a_new_server_or_another_cluster(served: Served, show: Show):
    served.remember(seconds=5)
    page, old = show(), served.poller.history
    expect(page.locator("#sentence")).to_contain_text("All is well")
    served.poller.history = History()  # as in a server whose first search has not ended
    expect(page).to_have_title("? carts: The cluster's state is unknown.")
    expect(page.locator("#verdict")).to_have_attribute("data-level", "unknown")
    served.poller.history = old
    expect(page.locator("#sentence")).to_contain_text("All is well")

    held, other = [], History()
    page.route("**/story.json?since=0&ring=", lambda route: held.append(route))
    other.add(replace(old.now, status=replace(old.now.status, name="other", cluster_id="ff")))
    served.poller.history = other
    while not held:
        page.clock.run_for(100)
    assert page.title() == "? carts: The cluster's state is unknown."
    expect(page.locator("#tiles")).not_to_contain_text("3 of 3 up")
    page.unroute_all()
    expect(page).to_have_title(re.compile("^other: "))


def test_tab_that_was_hidden_for_long_shows_no_old_state(served: Served, show: Show) -> None:
    served.remember()
    page = show()
    expect(page.locator("#sentence")).to_contain_text("All is well")
    page.evaluate(HIDE, True)
    page.evaluate("window.fetch = () => new Promise(() => {}); 0")
    page.clock.run_for(60_000)
    page.evaluate(HIDE, False)
    expect(page.locator("#sentence")).to_have_text("The cluster's state is unknown.")


def test_numbers_of_nodes_and_keys_are_on_the_first_screen_of_a_phone(served: Served, show: Show):
    exact = {"keys": 40, "live_keys": 40}
    served.add(*(node(f"n{at}", live_keys=1000, exact=exact) for at in (1, 2, 3)))
    page = show(360)
    nodes, keys = (page.locator("#tiles > div").nth(at) for at in (0, 1))
    expect(nodes).to_have_text("Nodes3 of 3 up1 of 1 coordinator up")
    expect(keys).to_have_text("Keys1,04040 of them exact")
    expect(keys).to_be_in_viewport()
    assert min(one.bounding_box()["height"] for one in page.locator("button:visible").all()) >= 44


def test_requests_of_clients_that_coordinate_are_shown(served: Served, show: Show) -> None:
    for second in range(20):
        idle = {"dynamo_operations_total": [["get", "ok", 0]]}
        served.add(*UP, metrics={"c1": idle, **served_by_nodes(20 * second)})
    page = show()
    expect(page.locator("#tiles")).to_contain_text("Requests at the nodes59 a second")
    expect(page.locator("#tiles")).not_to_contain_text("no request")
    expect(page.locator("#chart path.at-nodes")).to_have_attribute("d", re.compile("L"))


def test_chosen_event_shows_the_state_after_it(served: Served, show: Show) -> None:
    for gone in ("", "", "n2", "n2 n3", "n2 n3", "n2 n3", "n2 n3", "", ""):
        served.add(*(down(one.name) if one.name in gone else one for one in UP))
    page = show()
    page.get_by_role("button", name="n2 and n3 could not be reached").click()
    expect(page.locator("#reading")).to_contain_text("n2 down, n3 down")
    page.get_by_role("button", name="are back").click()
    expect(page.locator("#reading")).not_to_contain_text("down")


def test_buttons_of_the_ring_follow_a_node_without_partitions(served: Served, show: Show) -> None:
    served.add(*UP)
    page = show()
    buttons = page.locator("#nodes button")
    buttons.get_by_text("n3").click()
    served.add(node("n0", weight=0), *UP)
    expect(buttons).to_have_text(["n0", "n1", "n2", "n3"])
    expect(page.locator("#what")).to_have_text("partitions have a copy on n3")
    served.add(*UP)
    expect(buttons).to_have_text(["n1", "n2", "n3"])


@pytest.mark.parametrize("width", [360, 1280])
def test_long_names_are_shown_whole(served: Served, show: Show, width: int) -> None:
    names = tuple(f"storage-in-europe-west-{at}-of-the-carts" for at in (1, 2, 3))
    nodes = [replace(one, name=name) for one, name in zip(UP, names, strict=True)]
    for second in range(20):
        served.add(*nodes[:2], nodes[2] if second < 9 else down(names[2]), owners=(names,) * 8)
    page = show(width)
    for name in names:
        expect(page.locator("#chart").get_by_text(name, exact=True)).to_be_visible()
    assert page.evaluate("document.documentElement.scrollWidth") == width


def test_page_stops_polling_once_the_server_reports_that_the_demo_cluster_has_ended(
    served: Served, show: Show
) -> None:
    served.remember(away="n2", seconds=300)
    page = show()
    served.poller.ended = "The demo has ended."
    expect(page.locator("#lost")).to_have_text("The demo has ended.")
    expect(page.locator("#ranges [aria-pressed=true]")).to_have_text("10 min")
    assert fetches_in_a_minute(page) == 0
    expect(page.locator("#events li").first).to_contain_text("n2")


def test_hidden_tab_sends_no_requests_and_names_no_state(served: Served, show: Show) -> None:
    served.remember()
    page = show()
    expect(page.locator("#sentence")).to_contain_text("All is well")
    page.evaluate(HIDE, True)
    assert page.title() == "carts"
    assert fetches_in_a_minute(page) == 0
    page.evaluate(HIDE, False)
    while not page.evaluate("fetches"):  # a real request may still have been under way
        page.clock.run_for(1000)
