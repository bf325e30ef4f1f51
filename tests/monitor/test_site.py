"""Tests of the monitoring site against a real cluster whose members stop and start."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import cast

import pytest
from aiohttp.test_utils import make_mocked_request

from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import ClusterNotFoundError
from dynamo_ray.monitor import polling
from dynamo_ray.monitor import site as sites
from dynamo_ray.monitor.access import token_for
from dynamo_ray.monitor.collecting import Collector
from dynamo_ray.monitor.polling import Poller
from dynamo_ray.monitor.samples import Sample
from dynamo_ray.monitor.site import Service, Site
from dynamo_ray.profiles.files import Profile, save_profile
from tests.monitor.samples import sample
from tests.support.loopback import Loopback, until
from tests.support.loopback import run_for_real as run


@pytest.fixture(autouse=True)
def _soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(polling, "INTERVAL_S", 0.2)
    monkeypatch.setattr(polling, "RETRY_S", 0.05)
    monkeypatch.setattr(polling, "MAX_RETRY_S", 0.1)


@asynccontextmanager
async def _served(*clusters: Loopback) -> AsyncIterator[Service]:
    """Serve the site for whichever of `clusters` is running."""

    async def opens() -> tuple[Session, str]:
        cluster = next((one for one in clusters if one.coordinators), clusters[0])
        session = Session(cluster.addresses, cluster.credentials)
        await session.open(0.5, members_only=True)
        return session, cluster.token

    async with sites.serve_site(opens, "127.0.0.1", 0) as served:
        yield served


async def _get(served: Service, path: str) -> str:
    reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
    writer.write(f"GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".encode())
    try:
        return (await reader.read()).decode()
    finally:
        writer.close()


def _up(served: Service) -> dict[str, str]:
    latest = served.poller.history.latest
    return latest.states if latest else {}


@pytest.mark.extended
def test_monitor_waits_for_a_cluster_to_start_and_reconnects_if_it_restarts(tmp_path: Path) -> None:
    async def scenario() -> None:
        cluster = Loopback(tmp_path, nodes=3, coordinators=1)
        async with _served(cluster) as served:
            body = await _get(served, "/metrics")
            assert body.startswith("HTTP/1.1 503") and "waiting for the cluster" in body
            assert (await _get(served, "/healthz")).startswith("HTTP/1.1 200")
            async with cluster:
                await until(lambda: "up" in _up(served).values(), 10)
                assert served.poller.status_text == "cluster 'loopback' answers"
                text = await _get(served, "/metrics")
                assert 'dynamo_member_up{cluster="loopback",member="n1",role="node"} 1' in text
                status = json.loads((await _get(served, "/status.json")).partition("\r\n\r\n")[2])
                assert status["partitions_by_copies_up"] == {"3": 256}
            await until(lambda: set(_up(served).values()) == {"down"}, 10)
            assert "no member answers" in served.poller.status_text
            assert 'member="n1",role="node"} 0' in await _get(served, "/metrics")
            async with cluster:
                await until(lambda: set(_up(served).values()) == {"up"}, 20)
                states = [run.state for run in served.poller.history.runs["n2"]]
                assert "down" in states and states[-1] == "up"

    run(scenario(), 100)


def _cluster_seen(served: Service) -> str:
    latest = served.poller.history.latest
    return latest.status.cluster_id if latest else ""


@pytest.mark.extended
def test_new_cluster_is_found_and_has_separate_history(tmp_path: Path) -> None:
    """The site follows a new cluster with other ports and another token, and resets its history."""

    async def scenario() -> None:
        old, new = (Loopback(tmp_path / name, nodes=3, coordinators=1) for name in ("a", "b"))
        async with _served(old, new) as served:
            async with old:
                await until(lambda: "up" in _up(served).values(), 10)
            async with new:
                await until(lambda: _cluster_seen(served) == new.config.cluster_id.hex(), 20)
                await until(lambda: set(_up(served).values()) == {"up"}, 10)
                assert "down" not in {run.state for run in served.poller.history.runs["n1"]}
                assert served.access.token == token_for(new.token)

    run(scenario(), 100)


@pytest.mark.extended
def test_dashboard_url_on_a_non_loopback_address_has_a_token_derived_from_the_cluster_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sites, "is_loopback", lambda host: False)

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            async with _served(cluster) as served:
                await until(lambda: served.access.token, 10)
                assert (await _get(served, "/metrics")).startswith("HTTP/1.1 401")
                assert served.link == f"{served.address}?token={token_for(cluster.token)}"
                assert cluster.token not in served.link

    run(scenario())


def test_outdated_metrics_are_not_served() -> None:
    async def opens() -> tuple[Session, str]:
        raise ClusterNotFoundError("it is not there")

    poller = Poller(opens)
    site = Site(poller, sites.Access(is_local=True))
    poller.history.add(sample(1000.0))
    assert site(make_mocked_request("GET", "/metrics")).status == 503


def test_unknown_path_returns_404_with_list_of_paths() -> None:
    async def opens() -> tuple[Session, str]:
        raise ClusterNotFoundError("it is not there")

    site = Site(Poller(opens), sites.Access(is_local=True))
    for path in ("/nothing", "/page/../site.py", "/page/", "/metrics/"):
        answer = site(make_mocked_request("GET", path))
        assert answer.status == 404 and b"/metrics" in answer.body


def test_polling_continues_after_a_failed_poll(caplog: pytest.LogCaptureFixture) -> None:
    async def opens() -> tuple[Session, str]:
        raise ClusterNotFoundError("it is not there")

    class Failing:
        looks = 0

        async def poll(self, within_s: float) -> Sample:
            self.looks += 1
            if self.looks < 3:
                raise KeyError("what a later release does not say")
            return sample(1000.0)

        def close(self) -> None:
            pass

    async def scenario() -> None:
        poller, collector = Poller(opens), cast(Collector, Failing())
        for _ in range(3):
            await poller._poll(collector)
        assert poller.history.latest is not None and not poller.problem

    run(scenario())
    assert len(caplog.records) == 1


@pytest.mark.extended
@pytest.mark.parametrize("is_copy", [False, True])
def test_exporter_saves_new_addresses_but_not_those_of_a_running_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_copy: bool
) -> None:
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path / "home"))

    async def scenario() -> None:
        async with Loopback(
            tmp_path, nodes=1, coordinators=1, settings=Settings(n=1, r=1, w=1)
        ) as cluster:
            first = f"127.0.0.1:{1 if is_copy else cluster.addresses[0][1]}"
            profile = Profile("loopback", cluster.config.cluster_id.hex(), [first], cluster.token)
            path = save_profile(profile)
            async with _served(cluster) as served:
                await until(lambda: _up(served), 20)
                await cluster.start_coordinator("c2")
                await until(lambda: "c2" in _up(served), 20)
                seen = served.poller.history.latest
                await until(lambda: served.poller.history.latest is not seen, 20)
            saved = json.loads(path.read_text())["addresses"]
            assert (f"127.0.0.1:{cluster.addresses[1][1]}" in saved) != is_copy

    run(scenario(), 100)
