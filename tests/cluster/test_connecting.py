"""Tests of `connect`, including its errors for a wrong name, address, token or option."""

import asyncio
import random
import socket
import threading
from collections.abc import Iterator
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

import pytest
import trustme

import dynamo_ray
from dynamo_ray.actors.ray_cluster import address_lookup
from dynamo_ray.client.transport import session
from dynamo_ray.cluster import connecting
from dynamo_ray.cluster.connecting import connect, parse_address
from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.profiles import files as config
from dynamo_ray.profiles import lookup
from dynamo_ray.profiles.files import Profile, save_profile
from dynamo_ray.server.coordinator import embedded_restarts
from dynamo_ray.wire.keys import client_token
from dynamo_ray.wire.tls.encryption import AUTHORITY
from tests.client.contract import fresh
from tests.support.loopback import Loopback, Threaded, until
from tests.support.loopback import run_for_real as run
from tests.support.virtual_time import run_with_blocking_clients

SOON_S = 1.0


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Threaded]:
    with Threaded(tmp_path_factory.mktemp("connecting"), nodes=3) as threaded:
        yield threaded


@pytest.fixture(autouse=True)
def isolated(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Isolate the test from Ray and the user's profiles."""
    monkeypatch.setattr(connecting.locations, "is_connected", lambda: False)
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path))
    monkeypatch.setattr(config, "_found", {})


@pytest.fixture
def short_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the connect timeout, for a test in which no attempt has to succeed."""
    monkeypatch.setattr(connecting.sessions, "CONNECT_S", SOON_S)
    monkeypatch.setattr(connecting.sessions, "BUSY_CONNECT_S", SOON_S)


@pytest.fixture
def token(cluster: Threaded) -> str:
    return cluster.cluster.token


def closed_port() -> str:
    with socket.socket() as one:
        one.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{one.getsockname()[1]}"


@pytest.fixture
def foreign_server() -> Iterator[Any]:
    """Run a foreign server, and yield a dict with its `address` and the `words` it sends."""
    listening = socket.create_server(("127.0.0.1", 0))
    server = {"words": b""}
    held: list[socket.socket] = []

    def serve() -> None:
        while True:
            try:
                one, _ = listening.accept()
            except OSError:
                return
            held.append(one)
            if server["words"]:
                one.sendall(server["words"])

    thread = threading.Thread(target=serve, daemon=True)
    thread.start()
    server["address"] = f"127.0.0.1:{listening.getsockname()[1]}"
    yield server
    listening.shutdown(socket.SHUT_RDWR)
    listening.close()
    for one in held:
        one.close()
    thread.join(5)


@pytest.fixture
def slow_proxy(cluster: Threaded) -> Iterator[str]:
    """Yield the address of a proxy that connects to a coordinator after a short delay."""

    async def pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await reader.read(65_536):
                writer.write(data)
        writer.close()

    async def lead(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await asyncio.sleep(SOON_S / 4)
        inner, outer = await asyncio.open_connection(*cluster.cluster.addresses[0])
        await asyncio.gather(pump(reader, outer), pump(inner, writer))

    async def start_server() -> asyncio.Server:
        return await asyncio.start_server(lead, "127.0.0.1", 0)

    async def close(server: asyncio.Server) -> None:
        server.close()

    server = cluster.run(start_server())
    yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    cluster.run(close(server))


@pytest.mark.extended
def test_connect_ignores_refusal_by_member_of_other_cluster(
    tmp_path: Path, token: str, slow_proxy: str
) -> None:
    """A quick refusal at one address does not stop `connect` from waiting for a slower address.

    A restarted coordinator gets a new port, and another cluster may take over its old one.
    """
    with Threaded(tmp_path, nodes=3, coordinators=1) as other:
        with connect(address=[*other.address, slow_proxy], token=token) as client:
            client.put(fresh(), b"here")
        with pytest.raises(dynamo_ray.AuthenticationError):
            connect(address=[*other.address, closed_port()], token=token)


@pytest.mark.extended
@pytest.mark.usefixtures("short_timeout")
def test_connect_to_closed_port_raises_cluster_not_found(token: str) -> None:
    address = closed_port()
    with pytest.raises(dynamo_ray.ClusterNotFoundError, match=address) as caught:
        connect(address=address, token=token)
    assert isinstance(caught.value, ConnectionError)


@pytest.mark.extended
@pytest.mark.parametrize(
    "words",
    [b"", b"HTTP/1.1 400 Bad Request\r\n\r\n", random.Random(1).randbytes(4096)],
    ids=["nothing", "http", "noise"],
)
@pytest.mark.usefixtures("short_timeout")
def test_connect_to_foreign_service_raises_cluster_not_found(
    foreign_server: Any, token: str, words: bytes
) -> None:
    foreign_server["words"] = words
    with pytest.raises(dynamo_ray.ClusterNotFoundError, match=foreign_server["address"]):
        connect(address=foreign_server["address"], token=token)


@pytest.mark.extended
@pytest.mark.usefixtures("short_timeout")
def test_unresolvable_host_raises_cluster_not_found(token: str) -> None:
    with pytest.raises(dynamo_ray.ClusterNotFoundError, match="no-such-host"):
        connect(address="no-such-host.invalid:7400", token=token)


@pytest.mark.extended
def test_connect_succeeds_if_one_of_several_addresses_works(cluster: Threaded, token: str) -> None:
    key = fresh()
    with connect(address=[closed_port(), cluster.address[0]], token=token) as client:
        client.put(key, b"x")
    with connect(address=f"{cluster.address[1]},{closed_port()}", token=token) as client:
        assert client.get(key).value == b"x"


@pytest.mark.extended
def test_connect_works_through_address_of_storage_node(cluster: Threaded, token: str) -> None:
    record = cluster.cluster.nodes["n1"].record
    assert record is not None
    with connect(address=f"{record.host}:{record.port}", token=token) as client:
        assert client.get(fresh()).value is None


@pytest.mark.parametrize(
    "address",
    [
        "",
        " , ",
        [],
        [""],
        "localhost",
        "host:",
        ":7400",
        "host:0",
        "host:65536",
        "host:x",
        "host:-1",
        "host:²",
        "a,b",
        "a:1 b:2",
        "http://host:7400",
        ("host", 7400),
        7400,
    ],
    ids=str,
)
def test_malformed_address_is_refused(address: Any) -> None:
    with pytest.raises(dynamo_ray.BadRequestError, match="host:port") as caught:
        connect(address=address, token=client_token(bytes(32)))
    assert isinstance(caught.value, ValueError)
    assert parse_address("[::1]:7400") == ("::1", 7400)


@pytest.mark.extended
def test_spaces_around_address_and_token_are_ignored(cluster: Threaded, token: str) -> None:
    for pasted in (f" {closed_port()}, {cluster.address[0]}\n", [f" {cluster.address[0]} "]):
        with connect(address=pasted, token=f" {token}\n") as client:
            assert client.get(fresh()).value is None


@pytest.mark.extended
def test_token_of_other_cluster_is_refused(cluster: Threaded) -> None:
    with pytest.raises(dynamo_ray.AuthenticationError, match=cluster.address[0]) as caught:
        connect(address=cluster.address[0], token=client_token(bytes(32)))
    assert isinstance(caught.value, ConnectionError)


@pytest.mark.extended
def test_malformed_or_missing_token_is_refused(cluster: Threaded, token: str) -> None:
    for wrong in ("secret", "", token[:-3], token[:-1] + "é", token.replace("drc1.", "")):
        with pytest.raises(dynamo_ray.AuthenticationError, match="token"):
            connect(address=cluster.address, token=wrong)
    with pytest.raises(dynamo_ray.AuthenticationError, match="needs the cluster's token"):
        connect(address=cluster.address)


@pytest.mark.extended
def test_errors_do_not_reveal_token(cluster: Threaded, token: str) -> None:
    with pytest.raises(dynamo_ray.AuthenticationError) as caught:
        connect(address=cluster.address, token=token[:-3])
    assert token[10:20] not in str(caught.value)
    assert token not in repr(connecting.ConnectArguments(address="a:1", token=token))


@pytest.mark.extended
def test_invalid_options_are_refused_before_connecting(token: str) -> None:
    address = closed_port()
    for wrong in ({"timeout": 1}, {"N": 3}, {"resolvr": None}):
        with pytest.raises(TypeError, match=f"unexpected keyword argument '{next(iter(wrong))}'"):
            connect(address=address, token=token, **wrong)
    for wrong in ({"r": 0}, {"w": -1}, {"timeout_s": 0}):
        with pytest.raises(ValueError):
            connect(address=address, token=token, **wrong)
    with pytest.raises(TypeError):
        connect(address=address, token=token, r="2")


@pytest.mark.extended
def test_option_of_wrong_type_is_refused_with_clear_message(cluster: Threaded, token: str) -> None:
    options = {"address": cluster.address, "token": token}
    for wrong, message in (
        ({"token": token.encode()}, "token must be a string"),
        ({"strict": "no"}, "strict must be True or False, not 'no'"),
        ({"resolver": "lww"}, r"as dynamo_ray\.last_write_wins, not 'lww'"),
    ):
        with pytest.raises(dynamo_ray.WrongTypeError, match=message):
            connect(**options | wrong)
    for strict in (1, 0, None, True):
        with connect(**options, strict=strict, resolver=dynamo_ray.last_write_wins) as client:
            assert client.get(fresh()).value is None


@pytest.mark.extended
def test_conflicting_name_and_address_options_are_refused(token: str) -> None:
    with pytest.raises(dynamo_ray.BadRequestError, match="not both"):
        connect("carts", address="a:1", token=token)
    for wrong in ({"coordination": "both"}, {"transport": "carrier pigeon"}):
        with pytest.raises(dynamo_ray.BadRequestError, match="coordination must be"):
            connect("carts", **wrong)
    for wrong in ({"coordination": "client"}, {"transport": "ray"}):
        with pytest.raises(dynamo_ray.BadRequestError, match="by the cluster's name"):
            connect(address="a:1", token=token, **wrong)


def test_unknown_or_invalid_cluster_name_is_refused() -> None:
    with pytest.raises(dynamo_ray.ClusterNotFoundError, match="'carts'"):
        connect("carts")
    with pytest.raises(dynamo_ray.ClusterNotFoundError, match="'carts'"):
        asyncio.run(dynamo_ray.connect_async("carts"))
    for wrong in ("../carts", "carts\n", "", 7):
        with pytest.raises(dynamo_ray.BadRequestError, match="cannot be a name"):
            connect(wrong)


@pytest.mark.extended
def test_connect_by_name_uses_the_addresses_saved_on_this_machine(
    cluster: Threaded, token: str
) -> None:
    save_profile(Profile("carts", "", cluster.address, token))
    with connect("carts") as client:
        assert client.get(fresh()).value is None
    path = save_profile(Profile("carts", "", [], token))
    with pytest.raises(dynamo_ray.ClusterNotFoundError, match="no address"):
        connect("carts")
    path.write_text("{")
    with pytest.raises(dynamo_ray.BadRequestError, match="cannot be read"):
        connect("carts")


@pytest.mark.extended
def test_connect_to_cluster_without_coordinator_is_refused(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path / "c", nodes=3, coordinators=0) as cluster:
            record = cluster.nodes["n1"].record
            assert record is not None
            address = f"{record.host}:{record.port}"
            with pytest.raises(dynamo_ray.ClusterNotFoundError, match="no coordinator"):
                await asyncio.to_thread(connect, address=address, token=cluster.token)

    run_with_blocking_clients(scenario)


# ---- by name

SECRET = bytes(32)


class RayElsewhere:
    """A fake Ray cluster at RAY_ADDRESS that answers lookups and counts them."""

    def __init__(self) -> None:
        self.asked = 0
        self.known: Loopback | None = None
        self.problem = dynamo_ray.ClusterNotFoundError("no cluster in that Ray")

    def ask(self, name: str, ray_address: str) -> dict[str, Any]:
        assert (name, ray_address) == ("carts", "192.0.2.1:6379")
        self.asked += 1
        if self.known is None:
            raise self.problem
        return {
            "charter": self.known.config.to_dict(),
            "secrets": self.known.secrets,
            "view": self.known.view().to_rows(),
            "addresses": [f"{host}:{port}" for host, port in self.known.addresses],
            "token": self.known.token,
        }


@pytest.fixture
def ray_elsewhere(monkeypatch: pytest.MonkeyPatch) -> RayElsewhere:
    ray = RayElsewhere()
    monkeypatch.setattr(address_lookup, "ask", ray.ask)
    monkeypatch.setenv("RAY_ADDRESS", "192.0.2.1:6379")
    return ray


@pytest.mark.extended
def test_connect_by_name_asks_ray_for_the_cluster_address_once_and_caches_it(
    cluster: Threaded, ray_elsewhere: RayElsewhere, monkeypatch: pytest.MonkeyPatch
) -> None:
    ray_elsewhere.known = cluster.cluster
    for _ in range(2):
        with connect("carts") as client:
            assert client.get(fresh()).value is None
    config._found.clear()  # as in a new process
    ray_elsewhere.known = None  # the Ray head is down
    with connect("carts") as client:
        assert client.get(fresh()).value is None
    assert ray_elsewhere.asked == 1
    monkeypatch.setenv("RAY_ADDRESS", "192.0.2.2:6379")  # the cache is per Ray cluster
    with pytest.raises(AssertionError):
        connect("carts")


@pytest.mark.extended
def test_outdated_cluster_location_is_looked_up_in_ray_again(
    cluster: Threaded, ray_elsewhere: RayElsewhere
) -> None:
    gone = Profile("carts", "", [closed_port()], client_token(SECRET), "", "192.0.2.1:6379")
    config.remember_found(gone)
    ray_elsewhere.known = cluster.cluster
    with connect("carts") as client:
        assert client.get(fresh()).value is None
    assert ray_elsewhere.asked == 1


@pytest.mark.extended
def test_embedded_coordinator_needs_no_connection_to_ray(
    cluster: Threaded, ray_elsewhere: RayElsewhere
) -> None:
    ray_elsewhere.known = cluster.cluster
    key = fresh()
    with connect("carts", coordination="client") as client:
        client.put(key, b"x")
        assert client.get(key).value == b"x"


@pytest.mark.extended
def test_connect_uses_the_saved_profile_if_the_current_ray_does_not_know_the_cluster(
    cluster: Threaded, token: str, ray_elsewhere: RayElsewhere, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`dynamo-ray start` starts its own Ray cluster, and a program may be connected to another."""

    def unknown(name: str) -> None:
        raise ray_elsewhere.problem

    monkeypatch.setattr(connecting.locations, "is_connected", lambda: True)
    monkeypatch.setattr(address_lookup, "locate", unknown)
    save_profile(Profile("carts", "", cluster.address, token, "", "127.0.0.1:6379"))
    with connect("carts") as client:
        assert client.get(fresh()).value is None


@pytest.mark.extended
def test_saved_profile_is_ignored_if_ray_address_points_to_a_different_ray_cluster(
    cluster: Threaded, token: str, ray_elsewhere: RayElsewhere
) -> None:
    save_profile(Profile("carts", "", cluster.address, token, "", "127.0.0.1:6379"))
    with pytest.raises(dynamo_ray.ClusterNotFoundError, match="in that Ray"):
        connect("carts")
    assert ray_elsewhere.asked == 1


def test_connect_by_name_propagates_errors_from_the_cluster_lookup_in_ray(
    ray_elsewhere: RayElsewhere,
) -> None:
    with pytest.raises(dynamo_ray.ClusterNotFoundError, match="in that Ray"):
        connect("carts")
    ray_elsewhere.problem = dynamo_ray.AuthenticationError("not with this token")
    with pytest.raises(dynamo_ray.AuthenticationError, match="this token"):
        connect("carts")


@pytest.mark.extended
def test_client_by_name_finds_cluster_restarted_on_new_ports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client reads the new ports from the profile, unless that belongs to another cluster."""
    monkeypatch.setattr(session, "FIND_S", 0.1)

    def know(cluster: Loopback, token: str) -> None:
        addresses = [f"{host}:{port}" for host, port in cluster.addresses]
        save_profile(Profile("carts", "", addresses, token))

    async def scenario() -> None:
        before, after = Loopback(tmp_path / "a", nodes=3), Loopback(tmp_path / "b", nodes=3)
        after.config, after.secrets = before.config, before.secrets
        async with AsyncExitStack() as running:
            async with before:
                know(before, before.token)
                client = await dynamo_ray.connect_async("carts")
                await client.put("key", b"x", w=3)
                await running.enter_async_context(after)  # start now to get different ports
            know(after, client_token(SECRET))
            with pytest.raises(dynamo_ray.DynamoError):
                await client.put("key", b"y", timeout_s=3 * SOON_S)
            know(after, after.token)
            async with asyncio.timeout(40):
                while True:
                    with suppress(dynamo_ray.DynamoError):
                        await client.put("key", b"y")
                        break
            await client.close()

    run(scenario(), 60)


def test_new_addresses_in_the_profile_are_tried_before_ray_is_asked(monkeypatch):
    token, asked = client_token(SECRET), []
    monkeypatch.setattr(connecting.sessions, "RAY_REQUERY_S", 0)
    monkeypatch.setattr(
        connecting.locations, "moved_locations", lambda arguments: asked.append(arguments) or ()
    )
    finder = connecting.sessions._ClusterLookup(connecting.ConnectArguments("carts"), token)
    for port, queries in [(1, 1), (2, 1), (2, 2)]:
        save_profile(Profile("carts", "", [f"127.0.0.1:{port}"], token))
        assert (asyncio.run(finder()), len(asked)) == ([("127.0.0.1", port)], queries)


@pytest.mark.extended
def test_embedded_coordinator_finds_cluster_restarted_on_new_ports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ray_elsewhere: RayElsewhere
) -> None:
    """The client gets the new addresses from Ray, and ignores another cluster of the same name."""
    monkeypatch.setattr(embedded_restarts, "POLL_S", 0.05)
    monkeypatch.setattr(embedded_restarts, "DRAIN_S", 0.05)
    monkeypatch.setattr(connecting.sessions, "RAY_REQUERY_S", 0.1)

    async def scenario() -> None:
        before, after = Loopback(tmp_path / "a", nodes=3), Loopback(tmp_path / "b", nodes=3)
        other = Loopback(tmp_path / "c", nodes=3)
        after.config, after.secrets = before.config, before.secrets
        async with AsyncExitStack() as running:
            async with before:
                ray_elsewhere.known = before
                client = await dynamo_ray.connect_async("carts", coordination="client")
                await client.put("key", b"x", w=3)
                for cluster in (other, after):  # start now to get different ports
                    await running.enter_async_context(cluster)
            ray_elsewhere.known = None
            ray_elsewhere.known, lookups = other, ray_elsewhere.asked
            await until(lambda: ray_elsewhere.asked > lookups + 1, 20)
            with pytest.raises(dynamo_ray.DynamoError):
                await client.put("key", b"y")
            ray_elsewhere.known = after
            async with asyncio.timeout(40):
                while True:
                    with suppress(dynamo_ray.DynamoError):
                        await client.put("key", b"y")
                        break
                    await asyncio.sleep(0.05)  # the put fails at once, so avoid a busy loop
            assert not any(other.states_of(b"key").values()), "wrote to the wrong cluster"
            await client.close()

    run(scenario(), 90)


@pytest.mark.extended
@pytest.mark.usefixtures("short_timeout")
def test_error_distinguishes_stopped_from_unknown_cluster(tmp_path: Path) -> None:
    for name in ("carts", "two"):
        create_or_read(lookup.data_dir_of(name), name, StartArguments({}, None, (), ()))
    with pytest.raises(dynamo_ray.ClusterNotFoundError, match="with `dynamo-ray start two`"):
        connect("two")
    with pytest.raises(dynamo_ray.ClusterNotFoundError, match="did you mean 'carts'"):
        connect("Cart")
    save_profile(Profile("two", "", [closed_port()], client_token(SECRET)))  # stale profile
    with pytest.raises(dynamo_ray.ClusterNotFoundError, match=r"`dynamo-ray start two`"):
        connect("two")
    with pytest.raises(dynamo_ray.ClusterNotFoundError, match=r"not connected to Ray; .* RAY_ADD"):
        connect("two", coordination="client")  # only Ray knows whether the cluster runs


@pytest.mark.extended
def test_wrong_certificate_authority_is_explained(
    cluster: Threaded, token: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_or_read(lookup.data_dir_of("carts"), "carts", StartArguments({}, None, (), ()))
    save_profile(Profile("carts", "", cluster.address, token))
    path = tmp_path / "ca.crt"
    monkeypatch.setenv(AUTHORITY, str(path))

    def refusal() -> str:
        with pytest.raises(dynamo_ray.AuthenticationError) as caught:
            connect("carts")
        assert "is stopped" not in str(caught.value)
        return str(caught.value)

    assert refusal().startswith(f"{AUTHORITY}: the TLS file {path} cannot be read (No such file")
    path.write_text("none")
    assert refusal().startswith(f"{AUTHORITY}: {path} has no certificates in PEM format")
    path.write_bytes(trustme.CA().cert_pem.bytes())
    assert refusal().endswith(
        f"{AUTHORITY}={path} requires TLS with that CA, so correct or unset it"
    )


def test_address_lookup_ignores_other_cluster_with_same_name() -> None:
    ours, theirs = client_token(SECRET), client_token(b"x" * 32)
    finder = connecting.sessions._ClusterLookup(connecting.ConnectArguments("carts"), ours)
    for token, expected in ((theirs, []), (ours, [("127.0.0.1", 7400)])):
        save_profile(Profile("carts", "", ["127.0.0.1:7400"], token))
        assert asyncio.run(finder()) == expected


@pytest.mark.extended
def test_address_lookup_uses_ray_if_there_is_no_profile(
    cluster: Threaded, token: str, ray_elsewhere: RayElsewhere
) -> None:
    finder = connecting.sessions._ClusterLookup(connecting.ConnectArguments("carts"), token)
    ray_elsewhere.known = cluster.cluster
    assert asyncio.run(finder()) == cluster.cluster.addresses
    assert asyncio.run(finder()) == cluster.cluster.addresses, "expected the cached addresses"
    assert ray_elsewhere.asked == 1
