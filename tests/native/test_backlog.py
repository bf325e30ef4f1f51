"""Tests of an overloaded coordinator's fast path, with real servers in virtual time."""

from collections import Counter
from contextlib import contextmanager
from dataclasses import replace

import pytest

from benchmarks.questions.throughput_by_machines import cluster as clusters
from benchmarks.questions.throughput_by_machines.cores import new_model
from benchmarks.questions.throughput_by_machines.shape import config_of
from dynamo_ray.core.coordination.concurrency_limit import ConcurrencyLimit
from dynamo_ray.core.coordination.coordinator import Coordinator
from dynamo_ray.core.coordination.fairness import BACKLOG_FACTOR, SMALL_KEYS
from dynamo_ray.core.messages.encoding import from_fields, to_fields
from dynamo_ray.core.messages.messages import ClientGet, Code, GetDone
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.core.settings import Limits
from dynamo_ray.native import module
from dynamo_ray.sim.run import run_seed
from tests.native.inline_servers import counting

pytestmark = pytest.mark.skipif(module() is None, reason="the backlog is part of the fast path")
LIMIT = 16


class Overload:
    """A cluster with one coordinator, to which clients send requests without flow control."""

    def __init__(self, model):
        self.model, self.cluster = model, clusters.Cluster(model, 3, pool=1)
        self.cluster.fill(10)
        self.cluster.connect(self.cluster.machines * 2)
        [(self.core, self.server)] = self.cluster.coordinators.items()
        self.compiled = self.server._fast_path._compiled
        self.clients = list(self.cluster.clients)
        self.replies = []

    def send(self, messages, clients=None, timeout_ms=5000):
        async def work(client):
            [peer] = client.session.channels.values()
            for one in messages:
                fields = peer.remote_expiry(timeout_ms), *to_fields(one)
                peer.call(one.KIND, fields, self._on_reply, self.replies.append, 20)

        cores = self.clients[:clients]
        self.model.gather((core, work(self.cluster.clients[core])) for core in cores)
        self.model.wait(0.002)

    def _on_reply(self, kind, fields):
        self.replies.append(from_fields(kind, fields))

    def gets(self, count, keys=1):
        return [ClientGet(self.cluster.keys[:keys])] * count

    def outcomes(self):
        """Wait until the coordinator is idle, and count the replies by their kind."""
        self.model.wait_until(lambda: not self.server.in_flight, "the answers")
        self.model.wait(0.01)
        return Counter(
            "ok" if isinstance(one, GetDone) and all(one.states) else getattr(one, "code", "failed")
            for one in self.replies
        )

    @contextmanager
    def paused_nodes(self):
        for core in self.cluster.nodes:
            core.pause()
        yield
        for core in self.cluster.nodes:
            core.resume()


@pytest.fixture
def overload(monkeypatch):
    config = config_of(3)
    settings = replace(config.settings, limits=Limits(in_flight=LIMIT))
    monkeypatch.setattr(clusters, "config_of", lambda *_: replace(config, settings=settings))
    with new_model() as model:
        yield Overload(model)


@pytest.mark.extended
@pytest.mark.parametrize("keys", [1, 4])
def test_requests_beyond_the_concurrency_limit_are_queued_and_served_in_c(
    overload, monkeypatch, keys
):
    with counting(monkeypatch, Coordinator, "_count_begun") as in_python:
        with overload.paused_nodes():
            overload.send(overload.gets(10, keys))
            assert overload.compiled.unanswered == LIMIT
            assert overload.server.in_flight == 60
        assert overload.outcomes() == {"ok": 60}
    assert not in_python


@pytest.mark.extended
@pytest.mark.parametrize(
    ("clients", "most"), [(1, SMALL_KEYS - LIMIT), (6, BACKLOG_FACTOR * LIMIT)], ids=["one", "all"]
)
def test_requests_are_refused_once_the_backlog_is_full(overload, clients, most):
    with overload.paused_nodes():
        overload.send(overload.gets(200), clients)
        assert overload.compiled.waiting == most
    outcomes = overload.outcomes()
    assert outcomes.keys() == {"ok", Code.OVERLOADED} and outcomes.total() == 200 * clients


@pytest.mark.extended
def test_single_get_of_an_idle_client_overtakes_queued_batches(overload, monkeypatch):
    monkeypatch.setattr(ConcurrencyLimit, "inline_keys", 256)
    idle = overload.clients.pop()
    with overload.paused_nodes():
        overload.send(overload.gets(3, keys=30))
        assert (overload.compiled.unanswered, overload.compiled.waiting) == (9, 6)
        overload.clients = [idle]
        overload.send(overload.gets(2))
        assert (overload.compiled.unanswered, overload.compiled.waiting) == (10, 7)
    assert overload.outcomes() == {"ok": 17}


@pytest.mark.extended
def test_request_that_expires_in_the_backlog_is_not_started(overload):
    with overload.paused_nodes():
        overload.send(overload.gets(LIMIT), 1)
        overload.send(overload.gets(5), 1, timeout_ms=20)
        overload.model.wait(0.03)
    assert overload.outcomes() == {"ok": LIMIT, Code.OVERLOADED: 5}


@pytest.mark.extended
def test_queued_requests_all_get_a_reply_even_if_no_node_answers(overload):
    with overload.paused_nodes():
        overload.send(overload.gets(20))
        overload.model.wait(0.4)
        assert not overload.compiled.waiting
    assert overload.outcomes().total() == 120


@pytest.mark.extended
def test_backlog_is_served_after_a_client_and_a_node_are_lost(overload):
    with overload.paused_nodes():
        overload.send(overload.gets(20))
        overload.clients[3].kill()
        list(overload.cluster.nodes)[2].kill()
        overload.model.wait(0.001)
        assert overload.compiled.waiting
    overload.model.wait(0.02)  # no further request arrives that would begin inline serving
    assert len(overload.replies) == 100
    assert overload.outcomes() == {"ok": 100}


@pytest.mark.extended
def test_stopping_coordinator_answers_queued_requests_with_not_ready(overload):
    with overload.paused_nodes():
        overload.send(overload.gets(20))
        leaving = overload.model.start(overload.core, overload.server.leave(1.0))
        overload.model.wait(0.01)
    overload.model.results([leaving])
    assert overload.outcomes() == {"ok": LIMIT, Code.NOT_READY: 120 - LIMIT}


@pytest.mark.extended
def test_slow_path_request_leaves_later_requests_on_the_fast_path(overload, monkeypatch):
    retry = replace(overload.gets(1)[0], options=RequestOptions(0, False, again=True))
    with counting(monkeypatch, Coordinator, "_count_begun") as in_python:
        with overload.paused_nodes():
            overload.send(overload.gets(20))
            overload.send([retry, *overload.gets(10)])
        assert overload.outcomes() == {"ok": 6 * 31}
    assert len(in_python) == 6


@pytest.mark.extended
@pytest.mark.parametrize("seeds", [range(4), pytest.param(range(4, 60), marks=pytest.mark.slow)])
def test_invariants_hold_under_faults_while_the_coordinator_has_a_backlog(monkeypatch, seeds):
    usual = Coordinator.allowance
    monkeypatch.setattr(Coordinator, "allowance", lambda *args: usual(*args)._replace(requests=1))
    results = [run_seed(seed, native=True, inline_serving=True, clients=4) for seed in seeds]
    assert [result.report() for result in results if not result.ok] == []
