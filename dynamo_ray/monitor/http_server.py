"""A small read-only HTTP/1.1 server for GET and HEAD, with limits on sizes and waiting times."""

import asyncio
import errno
import zlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from email.utils import formatdate
from http import HTTPStatus
from urllib.parse import parse_qsl, unquote, urlsplit

from dynamo_ray.errors import BadRequestError

HEAD_S, WRITE_S = 5.0, 10.0
IDLE_S = 120.0  # longer than most pauses between two scrapes
HEAD_BYTES = 16_384
MAX_CONNECTIONS = 64
MIN_GZIP_BYTES = 1_000  # not worth compressing
TEXT = "text/plain; charset=utf-8"
# Security headers: forbid external resources, inline scripts, and framing by other pages.
HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "connect-src 'self'; img-src 'self'; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
    "Vary": "Accept-Encoding",
}


@dataclass(frozen=True, slots=True)
class Request:
    """A parsed HTTP request. Header names are in lower case."""

    method: str
    path: str
    query: Mapping[str, str] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class HttpReply:
    body: bytes
    kind: str = TEXT
    status: int = HTTPStatus.OK
    headers: Mapping[str, str] = field(default_factory=dict)


def text_reply(status: int, text: str, **headers: str) -> HttpReply:
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    return HttpReply(f"{text}\n".encode(), status=status, headers=named)


class _HttpError(Exception):
    def __init__(self, text: str, status: int = HTTPStatus.BAD_REQUEST) -> None:
        super().__init__(text)
        self.answer = text_reply(status, text)


class Server:
    """An asyncio HTTP server that passes each request to the non-blocking handler `site`."""

    def __init__(self, site: Callable[[Request], HttpReply]) -> None:
        self._site = site
        self._listening: asyncio.Server | None = None
        self._connections: set[asyncio.Task[None]] = set()
        self._idle: dict[asyncio.StreamWriter, None] = {}  # ordered by idle time, longest first

    async def open(self, host: str, port: int) -> int:
        """Start listening and return the bound port. Raises BadRequestError if binding fails."""
        try:
            self._listening = await asyncio.start_server(self._serve, host, port, limit=HEAD_BYTES)
        except OSError as error:
            raise BadRequestError(bind_error(host, port, error)) from error
        return int(self._listening.sockets[0].getsockname()[1])

    async def close(self) -> None:
        if self._listening is not None:
            self._listening.close()
        for task in tuple(self._connections):
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._connections.add(task)
        writer.transport.set_write_buffer_limits(0)  # `drain` waits until all is sent
        if len(self._connections) > MAX_CONNECTIONS and self._idle:
            next(iter(self._idle)).close()
        try:
            if len(self._connections) > MAX_CONNECTIONS + 1:
                busy = text_reply(HTTPStatus.SERVICE_UNAVAILABLE, "too many connections; try again")
                await _write(writer, busy, Request("GET", "/"), keep_alive=False)
            else:
                while await self._handle(reader, writer):
                    pass
        except OSError, TimeoutError, asyncio.IncompleteReadError, asyncio.CancelledError:
            pass  # the client disconnected or timed out
        finally:
            self._connections.discard(task)
            self._idle.pop(writer, None)
            if writer.transport.get_write_buffer_size():
                writer.transport.abort()  # close() would wait forever if the client never reads
            writer.close()

    async def _handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bool:
        self._idle[writer] = None
        async with asyncio.timeout(IDLE_S):
            first = await reader.readexactly(1)
        del self._idle[writer]
        request, keep_alive = Request("GET", "/"), False
        try:
            try:
                async with asyncio.timeout(HEAD_S):
                    head = first + await reader.readuntil(b"\r\n\r\n")
            except asyncio.LimitOverrunError as error:
                text = f"the request headers exceed the limit of {HEAD_BYTES:,} bytes"
                raise _HttpError(text, HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE) from error
            request, keep_alive = _read(head)
            answer = self._answer(request)
        except _HttpError as error:
            answer = error.answer
        await _write(writer, answer, request, keep_alive)
        return keep_alive

    def _answer(self, request: Request) -> HttpReply:
        if request.method not in ("GET", "HEAD"):
            text = f"{request.method} is not supported, because this server is read-only; use GET"
            return text_reply(HTTPStatus.METHOD_NOT_ALLOWED, text, Allow="GET, HEAD")
        return self._site(request)


def _read(head: bytes) -> tuple[Request, bool]:
    """Parse an HTTP request's head into (request, keep-alive). Raises _HttpError if malformed."""
    first, *lines = head.decode("latin-1").removesuffix("\r\n\r\n").split("\r\n")
    method, _, rest = first.partition(" ")
    target, _, version = rest.partition(" ")
    if not (method.isalpha() and target) or version not in ("HTTP/1.1", "HTTP/1.0"):
        raise _HttpError("malformed request line; expected METHOD PATH HTTP/1.1")
    headers: dict[str, str] = {}
    for line in lines:
        name, colon, value = line.partition(":")
        if not colon or not name or name != name.strip():
            raise _HttpError("malformed header line; expected 'Name: value'")
        if name.lower() in headers and name.lower() in ("host", "authorization"):
            raise _HttpError(f"duplicate {name} header; send only one")
        headers[name.lower()] = value.strip()
    if version == "HTTP/1.1" and "host" not in headers:
        raise _HttpError("the request has no Host header; add one")
    try:
        parts = urlsplit(target)
    except ValueError as error:
        message = "the request target is not a valid URL; send a path such as /metrics"
        raise _HttpError(message) from error
    query = dict(parse_qsl(parts.query))
    has_body = headers.get("content-length", "0") != "0" or "transfer-encoding" in headers
    wants_more = headers.get("connection", "").lower() != "close" and version == "HTTP/1.1"
    request = Request(method, unquote(parts.path) or "/", query, headers)
    return request, wants_more and not has_body  # an unread body would corrupt the next request


async def _write(
    writer: asyncio.StreamWriter, answer: HttpReply, request: Request, keep_alive: bool
) -> None:
    headers = {"Date": formatdate(usegmt=True), "Content-Type": answer.kind, **HEADERS}
    body = answer.body
    if len(body) > MIN_GZIP_BYTES and _accepts_gzip(request.headers.get("accept-encoding", "")):
        body = zlib.compress(body, 1, wbits=16 + zlib.MAX_WBITS)
        headers["Content-Encoding"] = "gzip"
    headers |= {"Content-Length": str(len(body)), **answer.headers}
    headers["Connection"] = "keep-alive" if keep_alive else "close"
    status = HTTPStatus(answer.status)
    lines = [f"HTTP/1.1 {status.value} {status.phrase}", *(f"{k}: {v}" for k, v in headers.items())]
    writer.write("\r\n".join([*lines, "\r\n"]).encode("latin-1"))
    if request.method != "HEAD":
        writer.write(body)
    async with asyncio.timeout(WRITE_S):
        await writer.drain()


def _accepts_gzip(accepted: str) -> bool:
    for one in accepted.lower().split(","):
        coding, _, weight = one.replace(" ", "").partition(";q=")
        if coding in ("gzip", "*"):
            with suppress(ValueError):
                return float(weight or 1) > 0
    return False


def bind_error(host: str, port: int, error: OSError) -> str:
    if error.errno == errno.EADDRINUSE:
        return f"port {port} of {host} is in use by another program; choose another one"
    if error.errno == errno.EACCES:
        return f"only root may listen on port {port}; choose a port above 1023"
    if error.errno == errno.EADDRNOTAVAIL:
        return f"{host} is not an address of this machine; use 0.0.0.0 for all interfaces"
    return f"cannot listen at {host}:{port}: {error.strerror or error}"
