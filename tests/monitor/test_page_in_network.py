"""Tests of the live page of a real cluster on another machine, in a real browser.

The machines are two network namespaces that are connected only to each other. Needs root.
"""

import asyncio
import os
import shutil
import subprocess
import threading
from contextlib import AsyncExitStack, ExitStack, contextmanager, nullcontext

import pytest

from dynamo_ray.client.transport.session import Session
from dynamo_ray.monitor.site import serve_site
from dynamo_ray.testing import loopback
from tests.monitor.browser import MARKS, chromium, expect, save_picture
from tests.support.loopback import Loopback, new_event_loop, until

pytestmark = MARKS
HOSTS = {"n1": "10.9.0.1", "n2": "10.9.0.2", "n3": "10.9.0.3", "c1": "10.9.0.4"}
PAGE_HOST, NOBODY = "10.9.0.100", "02:00:00:00:00:99"
OWN_NETWORK = "/proc/thread-self/ns/net"


def ip(line):
    subprocess.run(["ip", *line.split()], check=True, timeout=200)


@contextmanager
def new_network():
    """Move this thread into an empty network, where the threads and processes it starts stay."""
    if not hasattr(os, "unshare") or not shutil.which("ip"):
        pytest.skip("needs Linux and iproute2")
    with open(OWN_NETWORK) as before:
        try:
            os.unshare(os.CLONE_NEWNET)
        except PermissionError:
            pytest.skip("only root may make network namespaces")
        try:
            ip("link set lo up")
            yield
        finally:
            os.setns(before, os.CLONE_NEWNET)


class Spread(Loopback):
    """A cluster with an address for each member."""

    async def start_node(self, name, first_start=True):
        loopback.HOST = HOSTS[name]
        return await super().start_node(name, first_start)

    async def start_coordinator(self, name):
        loopback.HOST = HOSTS[name]
        return await super().start_coordinator(name)


@pytest.fixture
def far(tmp_path, monkeypatch):
    """A running cluster. The test itself runs on the other machine."""
    monkeypatch.setattr(loopback, "HOST", loopback.HOST)
    with ExitStack() as stack:
        stack.enter_context(new_network())
        with new_network():
            threaded = loopback.Threaded(Spread(tmp_path, nodes=3, coordinators=1), new_event_loop)
            for host in HOSTS.values():
                ip(f"address add {host}/32 dev lo")
            stack.enter_context(threaded)

        async def plug_in():
            ip("link set far up")
            ip(f"route add {PAGE_HOST} dev far")

        async def thread_id():
            return threading.get_native_id()

        ip(f"link add near type veth peer name far netns {threaded.run(thread_id())}")
        ip(f"address add {PAGE_HOST}/24 dev near")
        ip("link set near up")
        threaded.run(plug_in())
        yield threaded


@pytest.fixture
def service(far):
    """The site of that cluster, at an address other than loopback."""

    async def opens():
        session = Session(far.cluster.addresses, far.cluster.credentials)
        await session.open(5.0, members_only=True)
        return session, far.cluster.token

    stack = AsyncExitStack()
    with loopback.Threaded(nullcontext(), asyncio.new_event_loop) as threaded:
        found = threaded.run(stack.enter_async_context(serve_site(opens, PAGE_HOST, 0)))
        try:
            threaded.run(until(lambda: found.poller.history.latest))
            yield found
        finally:
            threaded.run(stack.aclose())


@pytest.fixture
def page(far, request):
    with chromium() as browser:
        opened = browser.new_page()
        opened.set_default_timeout(60_000)
        yield opened
        save_picture(opened, request.node.name)


def drop_packets_to(*names):
    """Send the packets for these members to nobody, as a firewall that drops them would."""
    for name in names:
        ip(f"neighbour replace {HOSTS[name]} lladdr {NOBODY} dev near nud permanent")


def test_browser_signs_in_with_the_printed_link(service, page):
    assert service.address.startswith(f"http://{PAGE_HOST}:")
    for refused in (service.address, f"{service.address}?token=wrong"):
        assert page.goto(refused).status == 401
    page.goto(service.link)
    assert page.url == service.address, "the token must leave the address bar"
    page.reload()
    expect(page.locator("#tiles")).to_contain_text("3 of 3 up")
    page.context.clear_cookies()
    expect(page.get_by_role("alert")).to_contain_text("This address is refused")
    expect(page.locator("#sentence")).to_have_text("The cluster's state is unknown.")


def test_node_that_only_a_coordinator_reaches_is_up_until_it_dies(far, service, page):
    drop_packets_to("n2")
    far.run(until(lambda: service.poller.history.now.status.relayed == ["n2"]))
    page.goto(service.link)
    expect(page.locator("#tiles")).to_contain_text("3 of 3 up")
    far.run(far.cluster.kill_node("n2"))
    expect(page.locator("#sentence")).to_contain_text("n2 is down")


def test_members_that_nobody_can_ask_are_unreachable_and_not_up(far, service, page):
    page.goto(service.link)
    expect(page.locator("#tiles")).to_contain_text("3 of 3 up")
    drop_packets_to("n2", "c1")
    sentence = page.locator("#sentence")
    expect(sentence).to_contain_text("n2 and c1 are unreachable from here")
    expect(sentence).to_contain_text("it is unknown whether reads and writes succeed")
    expect(page.locator("#tiles")).to_contain_text("2 of 3 up")
    expect(page.locator("#up")).to_contain_text("2 of 3 up")
    save_picture(page, "unreachable")
    ip("neighbour flush dev near nud permanent")
    expect(page.locator("#tiles")).to_contain_text("3 of 3 up1 of 1 coordinator up")
    expect(page.locator("#events")).not_to_contain_text("ended")
