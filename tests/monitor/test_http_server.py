"""Tests of the HTTP server over real sockets: responses, access control and connection limits."""

import asyncio
import errno
import gzip
import socket
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

import pytest

from dynamo_ray.errors import BadRequestError
from dynamo_ray.monitor import http_server
from dynamo_ray.monitor.access import Access, is_loopback, token_for
from dynamo_ray.monitor.http_server import Server, bind_error, reply, text_reply

pytestmark = pytest.mark.extended

TOKEN = token_for("the cluster's")
HUGE = 20_000_000  # larger than the socket buffers


@pytest.fixture(autouse=True)
def _nothing_is_logged(caplog: pytest.LogCaptureFixture):
    """The terminal of `ui` shows warnings, so no client may cause one."""
    yield
    assert not caplog.get_records("call")


class Response(NamedTuple):
    """An HTTP response as received."""

    status: int
    headers: dict[str, str]
    body: bytes


def _run(scenario: Coroutine[Any, Any, None]) -> None:
    asyncio.run(asyncio.wait_for(scenario, 60))


@asynccontextmanager
async def _served(is_local: bool = True, token: str = TOKEN) -> AsyncIterator[int]:
    access = Access(is_local, token)

    def site(request: Any) -> Any:
        if request.path == "/huge":
            return reply(bytes(HUGE), "text/plain")
        text = "x" * 5_000 if request.path == "/long" else f"this is {request.path}"
        return access.refusal(request) or text_reply(200, text)

    server = Server(site)
    port = await server.open("127.0.0.1", 0)
    try:
        yield port
    finally:
        await server.close()


async def _read(reader: asyncio.StreamReader, has_body: bool = True) -> Response:
    head = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
    pairs = [line.split(": ", 1) for line in head[1:] if line]
    headers = {name.lower(): value for name, value in pairs}
    size = int(headers["content-length"]) if has_body else 0
    return Response(int(head[0].split()[1]), headers, await reader.readexactly(size))


async def _ask(
    port: int, first: str = "GET / HTTP/1.1", host: str = "localhost", **more: str
) -> Response:
    """Send one request on a new connection and return the response."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        lines = [first, f"Host: {host}", *(f"{k.replace('_', '-')}: {v}" for k, v in more.items())]
        writer.write("\r\n".join([*lines, "", ""]).encode("latin-1"))
        return await _read(reader, not first.startswith("HEAD"))
    finally:
        writer.close()


def test_several_requests_are_answered_on_one_connection() -> None:
    async def scenario() -> None:
        async with _served() as port:
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            for path in ("/a", "/b%20c", "http://localhost/d?x=1"):
                writer.write(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
            bodies = [(await _read(reader)).body for _ in range(3)]
            assert bodies == [b"this is /a\n", b"this is /b c\n", b"this is /d\n"]
            writer.write(b"GET / HTTP/1.0\r\n\r\n")
            last = await _read(reader)
            assert last.status == 200 and await reader.read() == b""
            writer.close()

    _run(scenario())


def test_post_is_refused_and_head_is_answered() -> None:
    async def scenario() -> None:
        async with _served() as port:
            response = await _ask(port, "POST /metrics HTTP/1.1", Content_Length="3")
            assert response.status == 405 and response.headers["allow"] == "GET, HEAD"
            assert response.headers["connection"] == "close", "the body was not read"
            whole, head = await _ask(port), await _ask(port, "HEAD / HTTP/1.1")
            assert head.headers["content-length"] == str(len(whole.body))

    _run(scenario())


def test_every_response_has_browser_security_headers() -> None:
    async def scenario() -> None:
        async with _served() as port:
            for response in (
                await _ask(port),
                await _ask(port, host="evil.example"),
                await _ask(port, "GET"),
            ):
                policy = response.headers["content-security-policy"]
                assert "default-src 'none'" in policy and "unsafe" not in policy
                assert "frame-ancestors 'none'" in policy
                assert response.headers["x-content-type-options"] == "nosniff"
                assert "access-control-allow-origin" not in response.headers
                assert "Python" not in response.headers["server"]

    _run(scenario())


@pytest.mark.parametrize("accepts", ["gzip", "br, gzip;q=0.5", "*"])
def test_long_responses_are_compressed_only_if_accepted(accepts: str) -> None:
    async def scenario() -> None:
        async with _served() as port:
            response = await _ask(port, "GET /long HTTP/1.1", Accept_Encoding=accepts)
            assert response.headers["content-encoding"] == "gzip" and len(response.body) < 100
            assert gzip.decompress(response.body) == b"x" * 5_000 + b"\n"
            for refused in ("gzip;q=0", "identity", "gzip;q=x"):
                response = await _ask(port, "GET /long HTTP/1.1", Accept_Encoding=refused)
                assert "content-encoding" not in response.headers and len(response.body) == 5_001

    _run(scenario())


@pytest.mark.parametrize(
    ("text", "status"),
    [
        (b"\x16\x03\x01\x02\x00\x01\r\n\r\n", 400),
        (b"GET / HTTP/2\r\nHost: a\r\n\r\n", 400),
        (b"GET\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost : a\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a\r\n folded\r\n\r\n", 400),
        (b"GET http://[ HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a\r\nX: " + b"x" * 40_000 + b"\r\n\r\n", 431),
    ],
)
def test_malformed_request_is_refused_and_closes_connection(text: bytes, status: int) -> None:
    async def scenario() -> None:
        async with _served() as port:
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(text)
            response = await _read(reader)
            assert response.status == status and response.headers["connection"] == "close"
            writer.close()

    _run(scenario())


def test_connection_with_incomplete_request_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "HEAD_S", 0.05)

    async def scenario() -> None:
        async with _served() as port:
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET / HT")
            assert await reader.read() == b""
            writer.close()

    _run(scenario())


def test_connection_stays_between_requests_until_it_is_idle_for_long(monkeypatch) -> None:
    for name, seconds in ("HEAD_S", 0.2), ("WRITE_S", 0.2), ("IDLE_S", 1.5):
        monkeypatch.setattr(http_server, name, seconds)

    async def scenario() -> None:
        async with _served() as port:
            silent, used = [await asyncio.open_connection("127.0.0.1", port) for _ in range(2)]
            for _ in range(2):
                await asyncio.sleep(0.3)
                for _ in range(5):  # together, more than one request may have
                    used[1].write(b"GET / HTTP/1.1\r\nHost: localhost\r\nCookie: ")
                    used[1].write(b"x" * 16_000 + b"\r\n\r\n")
                    assert (await _read(used[0])).status == 200
            for reader, writer in silent, used:
                assert await reader.read() == b""
                writer.close()

    _run(scenario())


def test_request_with_too_many_long_headers_is_not_served() -> None:
    async def scenario() -> None:
        async with _served() as port:
            with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
                await _ask(port, **{f"X{at}": "x" * 10_000 for at in range(10)})

    _run(scenario())


def test_busy_connections_stay_and_the_server_closes_without_waiting_for_them(monkeypatch) -> None:
    monkeypatch.setattr(http_server, "MAX_CONNECTIONS", 2)
    monkeypatch.setattr(http_server, "WRITE_S", 600)

    async def scenario() -> None:
        async with _served() as port:
            busy = [await _begin_huge(port) for _ in range(2)]
            refused = await _ask(port)
            assert (refused.status, refused.headers["connection"]) == (503, "close")
            await busy[0][0].readexactly(HUGE)
            idle = await asyncio.open_connection("127.0.0.1", port)
            assert (await _ask(port)).status == 200
        assert len(asyncio.all_tasks()) == 1
        with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
            await busy[1][0].readexactly(HUGE)
        for _, writer in *busy, idle:
            writer.close()

    _run(scenario())


async def _begin_huge(port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"GET /huge HTTP/1.1\r\nHost: localhost\r\n\r\n")
    await reader.readuntil(b"\r\n\r\n")
    return reader, writer


def test_client_may_leave_during_a_response() -> None:
    async def scenario() -> None:
        async with _served() as port:
            (await _begin_huge(port))[1].transport.abort()
            assert (await _ask(port)).status == 200

    _run(scenario())


def test_server_listens_on_ipv6() -> None:
    async def scenario() -> None:
        server = Server(lambda request: text_reply(200, ""))
        try:
            port = await server.open("::1", 0)
        except BadRequestError:
            pytest.skip("needs IPv6")
        reader, writer = await asyncio.open_connection("::1", port)
        writer.write(b"GET / HTTP/1.1\r\nHost: [::1]\r\n\r\n")
        assert (await _read(reader)).status == 200
        writer.close()
        await server.close()

    _run(scenario())


def test_idle_connection_is_closed_to_admit_new_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "MAX_CONNECTIONS", 4)

    async def scenario() -> None:
        async with _served() as port:
            idle = [await asyncio.open_connection("127.0.0.1", port) for _ in range(12)]
            assert (await _ask(port)).status == 200
            assert await idle[0][0].read() == b"", "the oldest connection must be closed"
            for _, writer in idle:
                writer.close()

    _run(scenario())


@pytest.mark.parametrize(
    ("host", "status"),
    [
        ("localhost:9000", 200),
        ("127.0.0.1", 200),
        ("[::1]:9000", 200),
        ("10.1.2.3:80", 200),
        ("evil.example", 421),
        ("localhost.evil.example:80", 421),
        ("127.0.0.1.evil.example", 421),
        ("", 421),
        ("é", 421),
    ],
)
def test_loopback_server_refuses_foreign_host_names(host: str, status: int) -> None:
    """Foreign Host headers are refused, to prevent DNS rebinding."""

    async def scenario() -> None:
        async with _served() as port:
            assert (await _ask(port, host=host)).status == status
            response = await _ask(port, host=host, Authorization=f"Bearer {TOKEN}")
            assert response.status == 200, "a valid token overrides the host check"

    _run(scenario())


def test_non_loopback_server_requires_token() -> None:
    async def scenario() -> None:
        async with _served(is_local=False) as port:
            response = await _ask(port)
            assert response.status == 401 and b"Bearer" in response.body
            for wrong in (f"Bearer {TOKEN[:-1]}", f"Basic {TOKEN}", "Bearer ", "Bearer é"):
                assert (await _ask(port, Authorization=wrong)).status == 401
            assert (await _ask(port, Authorization=f"Bearer {TOKEN}")).status == 200

    _run(scenario())


def test_link_with_token_sets_cookie_and_redirects_locally() -> None:
    async def scenario() -> None:
        async with _served(is_local=False) as port:
            response = await _ask(port, f"GET //a?b=1&token={TOKEN} HTTP/1.1")
            assert (response.status, response.headers["location"]) == (303, "/a?b=1")
            response = await _ask(port, f"GET /%2Fevil.example?token={TOKEN} HTTP/1.1")
            assert response.headers["location"] == "/evil.example", "must stay on this host"
            response = await _ask(port, f"GET /a%0d%0ab?token={TOKEN} HTTP/1.1")
            assert response.headers["location"] == "/a%0D%0Ab"
            cookie, *settings = response.headers["set-cookie"].split("; ")
            assert {"HttpOnly", "SameSite=Lax"} <= set(settings)
            assert (await _ask(port, Cookie=f"other=1; {cookie}")).status == 200
            assert (await _ask(port, Cookie=f"other={TOKEN}")).status == 401

    _run(scenario())


def test_empty_token_admits_no_request() -> None:
    async def scenario() -> None:
        async with _served(is_local=False, token="") as port:
            assert (await _ask(port, "GET /?token= HTTP/1.1")).status == 401
            assert (await _ask(port, Authorization="Bearer ")).status == 401

    _run(scenario())


def test_monitoring_token_is_derived_from_the_cluster_token_without_revealing_it() -> None:
    assert "the cluster's" not in TOKEN and len(TOKEN) == 32
    assert token_for("the cluster's\n") == TOKEN != token_for("another's")


def test_loopback_addresses_are_recognized() -> None:
    assert all(map(is_loopback, ("localhost", "127.0.0.1", "127.3.2.1", "::1")))
    assert not any(map(is_loopback, ("0.0.0.0", "::", "10.0.0.1", "example.org", "")))


@pytest.mark.parametrize("has_ipv6", [True, False])
def test_empty_host_is_every_address_of_the_families_that_the_machine_has(
    monkeypatch: pytest.MonkeyPatch, has_ipv6: bool
) -> None:
    if has_ipv6:
        try:
            socket.create_server(("::1", 0), family=socket.AF_INET6).close()
        except OSError:
            pytest.skip("this machine has no IPv6")
    else:
        monkeypatch.setattr(socket, "has_ipv6", False)

    async def scenario() -> None:
        server = Server(lambda request: text_reply(200, ""))
        port = await server.open("", 0)
        for host in ["127.0.0.1", "::1"][: 1 + has_ipv6]:
            reader, writer = await asyncio.open_connection(host, port)
            writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert (await _read(reader)).status == 200
            writer.close()
        with pytest.raises(BadRequestError, match=f"port {port} of this machine is in use"):
            await Server(lambda request: text_reply(200, "")).open("", port)
        await server.close()

    _run(scenario())


def test_port_in_use_is_reported() -> None:
    async def scenario() -> None:
        async with _served() as port:
            with pytest.raises(BadRequestError, match=f"port {port} .* in use"):
                await Server(lambda request: text_reply(200, "")).open("127.0.0.1", port)

    _run(scenario())
    away = OSError(errno.EADDRNOTAVAIL, "cannot assign requested address")
    assert "not an address of this machine" in bind_error("10.9.8.7", 80, away)


def test_connection_that_does_not_read_response_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client that stops reading is disconnected, to free its socket and its response."""
    monkeypatch.setattr(http_server, "WRITE_S", 0.05)

    async def scenario() -> None:
        async with _served() as port:
            reader, writer = await _begin_huge(port)
            await asyncio.sleep(0.3)
            with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
                await reader.readexactly(HUGE)
            writer.close()

    _run(scenario())
