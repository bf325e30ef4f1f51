"""Tests that a Ray worker reuses a session only where a new one would be alike."""

import asyncio
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import dynamo_ray
from dynamo_ray.actors.ray_cluster import address_lookup
from dynamo_ray.client.blocking import background, kept_sessions
from dynamo_ray.client.blocking.kept_sessions import MAX_KEPT, KeptSessions
from dynamo_ray.client.transport import session as session_module
from dynamo_ray.cluster import connecting
from dynamo_ray.core.secret_rotation import steps_to_new
from dynamo_ray.errors import (
    AuthenticationError,
    ClosedError,
    ClusterNotFoundError,
    ReadOnlyTokenError,
)
from dynamo_ray.profiles.files import Profile, save_profile
from dynamo_ray.wire.keys import CLIENT, client_token, read_only_token
from tests.client.blocking.scripted import wait
from tests.client.callers import in_a_fork
from tests.server.new_secret import NEW, find_new, hand_out, members
from tests.support.loopback import Loopback, Threaded

pytestmark = pytest.mark.extended

both_coordinations = pytest.mark.parametrize("coordination", ["server", "client"])


class Worker:
    """Makes this process look like a Ray worker, in whose Ray the cluster is called "carts"."""

    def __init__(self, threaded, monkeypatch):
        self.threaded, self.lookups = threaded, 0
        self.loops_before = set(background._here().loops)
        monkeypatch.setattr(connecting, "is_worker", lambda: True)
        monkeypatch.setattr(connecting.locations, "is_connected", lambda: True)
        monkeypatch.setattr(address_lookup, "locate", self.locate)
        monkeypatch.setattr(address_lookup, "as_values", lambda details: details)

    @property
    def cluster(self):
        return self.threaded.cluster

    def locate(self, name):
        self.lookups += 1
        if not self.cluster.nodes or name == "elsewhere":
            raise ClusterNotFoundError("it is stopped")
        return {
            "charter": self.cluster.config.to_dict(),
            "secrets": self.cluster.secrets,
            "view": self.cluster.view().to_rows(),
            "addresses": self.threaded.address,
            "token": self.cluster.token,
        }

    def at_address(self, **options):
        return {"address": self.threaded.address, "token": self.cluster.token, **options}

    def connections(self):
        """Return the connections that clients have to the members."""
        listeners = [member.listener for member in members(self.cluster)]
        return {one for at in listeners for one in tuple(at.connections) if one.role == CLIENT}

    def loops(self):
        return background._here().loops - self.loops_before

    def close(self):
        for loop in tuple(background._here().loops):
            for user in tuple(loop.users):
                if isinstance(user, KeptSessions):
                    loop.soon(user.disconnect)
        wait(lambda: not self.loops())


@pytest.fixture
def worker(tmp_path, monkeypatch):
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path / "home"))
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr(kept_sessions, "KEEP_S", 1000)
    monkeypatch.setattr(session_module, "ANSWER_S", 20)
    # Without a loop of their own, the clients would share that of other tests' open clients.
    monkeypatch.setattr(background._here(), "shared", {})
    with Threaded(tmp_path, nodes=3) as threaded:
        made = Worker(threaded, monkeypatch)
        yield made
        made.close()


def session_of(client):
    return client._process_client().client.session


def task(name=None, **options):
    """Connect, write and close, as a short task does. Return the session that was used."""
    with dynamo_ray.connect(name, **options) as client:
        client.put("key", b"value", client.get("key").context)
        return session_of(client)


@both_coordinations
def test_later_clients_need_no_lookup_and_no_connection(worker, coordination):
    first = task("carts", coordination=coordination)
    with dynamo_ray.connect("carts", coordination=coordination) as client:
        pickled = pickle.dumps(client)
    assert pickle.loads(pickled).get("key").value == b"value"
    assert task("carts", coordination=coordination) is first
    assert (worker.lookups, len(worker.loops())) == (1, 1)


def test_client_of_a_kept_session_has_its_own_options_and_is_closed_by_close(worker):
    first = task("carts", timeout_s=7, resolver=max)
    with dynamo_ray.connect("carts") as client:
        assert session_of(client) is first and client._process_client().client.timeout_s != 7
        client.put("key", b"sibling", dynamo_ray.CONCURRENT)
        with pytest.raises(dynamo_ray.ConflictError):
            _ = client.get("key").value
    with pytest.raises(ClosedError):
        client.get("key")


@both_coordinations
def test_unused_session_and_its_thread_end(worker, monkeypatch, coordination):
    monkeypatch.setattr(kept_sessions, "KEEP_S", 0.05)
    task("carts", coordination=coordination)
    wait(lambda: not worker.loops() and not worker.connections())


def test_only_the_most_recently_used_sessions_are_kept(worker):
    with dynamo_ray.connect(
        **worker.at_address(token=read_only_token(worker.cluster.token))
    ) as one:
        oldest = session_of(one)
    for number in range(MAX_KEPT):
        task("carts")
        assert oldest.is_connected == (number < MAX_KEPT - 1)
        task(f"alias{number}")
    task("carts")
    assert worker.lookups == 1 + MAX_KEPT


def test_session_stays_open_for_its_client_when_it_is_no_longer_kept(worker):
    task("carts")
    with dynamo_ray.connect("carts") as client:
        inner = client._process_client()
        [kept] = [one for one in inner.background.users if isinstance(one, KeptSessions)]
        inner.background.soon(kept.disconnect)
        assert client.get_many(["key"])["key"].value == b"value"
    wait(lambda: not worker.connections())


def test_other_processes_keep_nothing(worker, monkeypatch):
    monkeypatch.setattr(connecting, "is_worker", lambda: False)
    assert not task("carts").is_connected and not worker.loops()


def test_asynchronous_clients_keep_nothing(worker):
    async def use():
        async with await dynamo_ray.connect_async("carts") as client:
            pass
        return client.session.is_connected

    kept = task("carts")
    assert not asyncio.run(use()) and kept.is_connected


def test_name_from_a_profile_is_looked_up_again(worker):
    cluster_id = worker.cluster.config.cluster_id.hex()
    save_profile(Profile("elsewhere", cluster_id, worker.threaded.address, worker.cluster.token))
    assert not task("elsewhere").is_connected


def test_other_token_gets_no_kept_session(worker):
    task(**worker.at_address())
    with pytest.raises(AuthenticationError):
        task(**worker.at_address(token=client_token(NEW)))
    with pytest.raises(ReadOnlyTokenError):
        task(**worker.at_address(token=read_only_token(worker.cluster.token)))


@pytest.mark.parametrize("has_followed", [False, True])
def test_revoked_token_is_refused_even_if_its_session_has_followed_the_change(worker, has_followed):
    old, cluster = worker.at_address(), worker.cluster
    session = task(**old)
    worker.threaded.run(hand_out(cluster, *steps_to_new(cluster.secrets, NEW), pause_s=0))
    if has_followed:  # as if it were shared with a client that has connected by name
        session.renew = find_new
        wait(lambda: not any(one.old_secret_users() for one in members(cluster)))
    worker.threaded.run(hand_out(cluster, [NEW], pause_s=0))
    with pytest.raises(AuthenticationError):
        task(**old)


@both_coordinations
def test_client_by_name_works_after_the_secret_has_changed(worker, coordination):
    task("carts", coordination=coordination)
    steps = *steps_to_new(worker.cluster.secrets, NEW), [NEW]
    worker.threaded.run(hand_out(worker.cluster, *steps, pause_s=0))
    # Without pauses the change also ends the connections between the members.
    coordinators = worker.cluster.coordinators.values()
    wait(lambda: all(peer.connected for one in coordinators for peer in one.peers.values()))
    wait(lambda: not any(one.detector.suspected for one in coordinators))
    task("carts", coordination=coordination)


@both_coordinations
def test_stopped_cluster_is_not_found_until_it_restarts(worker, coordination):
    first = task("carts", coordination=coordination)
    worker.threaded.run(worker.cluster.stop_all())
    with pytest.raises(ClusterNotFoundError):
        dynamo_ray.connect("carts", coordination=coordination)
    wait(lambda: not worker.loops())
    worker.threaded.run(worker.cluster.start_all())
    assert task("carts", coordination=coordination) is not first


@both_coordinations
def test_new_cluster_of_the_same_name_gets_a_new_session(worker, tmp_path, coordination):
    task("carts", coordination=coordination)
    worker.threaded.run(worker.cluster.stop_all())
    worker.threaded.cluster = Loopback(tmp_path / "new", nodes=3)
    worker.threaded.run(worker.cluster.start_all())
    with dynamo_ray.connect("carts", coordination=coordination) as client:
        assert not client.get("key").found


def hang(worker, *names):
    async def hang_all():
        for name in names:
            worker.cluster.hang(name)

    worker.threaded.run(hang_all())


def test_session_is_not_reused_if_its_connections_are_open_but_silent(worker, monkeypatch):
    task(**worker.at_address())
    monkeypatch.setattr(session_module, "ANSWER_S", 0.01)
    hang(worker, *worker.cluster.coordinators)
    with pytest.raises(ClusterNotFoundError):
        dynamo_ray.connect(**worker.at_address(timeout_s=0.1))


def test_session_that_is_dropped_during_the_check_is_not_reused(worker, monkeypatch):
    first = task("carts")

    async def is_answered():
        kept_sessions.kept_sessions().disconnect()
        return True

    monkeypatch.setattr(first, "is_answered", is_answered)
    assert task("carts") is not first


def test_threads_that_connect_at_once_share_one_session_which_ends(worker):
    barrier = threading.Barrier(8)

    def connect(_):
        barrier.wait(20)
        with dynamo_ray.connect("carts") as client:
            return session_of(client)

    with ThreadPoolExecutor(8) as pool:
        assert len(set(pool.map(connect, range(8)))) == 1
    worker.close()
    wait(lambda: not worker.connections())


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_child_opens_its_own_session_without_a_lookup(worker):
    first = task("carts")
    with dynamo_ray.connect("carts") as client:

        def in_child():
            found = client.get("key").value, worker.lookups
            return found, session_of(client) is first, task("carts") is first

        assert in_a_fork([in_child])[0].get() == ((b"value", 1), False, False)
    assert task("carts") is first
