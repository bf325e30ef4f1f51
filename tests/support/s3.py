"""A real S3 server on loopback (SeaweedFS), and a proxy that puts outages in front of it."""

import json
import math
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
from pyarrow import fs

HOST, KEY, SECRET = "127.0.0.1", "hushKey", "hushOne/hushTwo+"
LOGIN = f"{KEY}:{quote(SECRET, safe='')}@"
RIGHTS = {"admin": ["Admin"], KEY: ["Read", "Write", "List"]}


def uri_at(port: int, path: str, login: str = LOGIN) -> str:
    return f"s3://{login}{path}?scheme=http&region=us-east-1&endpoint_override={HOST}:{port}"


def files_at(port: int) -> Any:
    """Return an administrator's file system for the server."""
    return fs.S3FileSystem(
        access_key="admin",
        secret_key=SECRET,
        region="us-east-1",
        endpoint_override=f"http://{HOST}:{port}",
        allow_bucket_creation=True,
        retry_strategy=fs.AwsDefaultS3RetryStrategy(1),
    )


@contextmanager
def s3_server(folder: Path) -> Iterator[int]:
    """Run a server with a bucket named `bucket`, and yield its port."""
    if not shutil.which("weed"):
        pytest.skip("needs SeaweedFS's `weed` on the PATH; see CONTRIBUTING.md")
    users = [
        {"name": key, "credentials": [{"accessKey": key, "secretKey": SECRET}], "actions": rights}
        for key, rights in RIGHTS.items()
    ]
    (folder / "users.json").write_text(json.dumps({"identities": users}))
    with ExitStack() as held:
        ports = {
            f"{part}.{kind}": held.enter_context(socket.create_server((HOST, 0))).getsockname()[1]
            for part in ("master", "volume", "filer", "s3")
            for kind in ("port", "port.grpc")
        }
    # With setpriv, the server ends even if pytest is killed.
    command = "setpriv --pdeathsig KILL " * bool(shutil.which("setpriv")) + (
        f"weed -logtostderr server -dir=. -ip={HOST} -ip.bind={HOST} -master.telemetry=false"
        " -master.peers=none -master.volumeSizeLimitMB=64 -volume.max=32 -volume.minFreeSpace=0"
        f" -filer.localSocket=filer.sock -s3 -s3.ip.bind={HOST} -s3.localSocket=s3.sock"
        " -s3.config=users.json -s3.port.iceberg=0"
    )
    words = [*command.split(), *(f"-{name}={port}" for name, port in ports.items())]
    with (folder / "log").open("w") as log:
        server = subprocess.Popen(words, cwd=folder, stdout=log, stderr=log)
    try:
        deadline = time.monotonic() + 120
        while not _stores_a_file(ports["s3.port"]):
            is_starting = server.poll() is None and time.monotonic() < deadline
            assert is_starting, (folder / "log").read_text()[-3000:]
            time.sleep(0.1)
        yield ports["s3.port"]
    finally:
        server.kill()
        server.wait(60)


def _stores_a_file(port: int) -> bool:
    with suppress(OSError):
        socket.create_connection((HOST, port), 5).close()
        (files := files_at(port)).create_dir("bucket")
        for _ in range(2):  # after its first write, a new server stalls until it is 15 s old
            with files.open_output_stream("bucket/ready") as file:
                file.write(b"x")
        return True
    return False


class Proxy(ThreadingHTTPServer):
    """Passes requests on to the port `target`, except for those that `fail` selects."""

    request_queue_size = 64

    def __init__(self, target: int) -> None:
        super().__init__((HOST, 0), _Forwarder, bind_and_activate=False)
        self.socket.bind((HOST, 0))
        self.target, self.port = target, self.socket.getsockname()[1]
        self.fail("")

    def fail(self, fault: str, requests: str = "", times: float = math.inf) -> None:
        """Meet requests whose first line has all words of `requests` with a status or a fault."""
        self.fault, self.words, self.left, self.struck = fault, requests.split(), times, 0

    @contextmanager
    def listening(self) -> Iterator[None]:
        """Serve during the block. Before it, connections are refused."""
        self.server_activate()
        threading.Thread(target=self.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield
        finally:
            self.shutdown()


class _Forwarder(BaseHTTPRequestHandler):
    protocol_version, timeout = "HTTP/1.1", 60
    server: Proxy

    def forward(self) -> None:
        proxy, fault, self.close_connection = self.server, "", True
        if proxy.fault and proxy.left > 0 and all(one in self.requestline for one in proxy.words):
            fault, proxy.left, proxy.struck = proxy.fault, proxy.left - 1, proxy.struck + 1
        body = self._body()
        if fault == "hang":
            self.rfile.read(1)  # until the client gives up
        elif fault.isdigit():
            self._answer(int(fault), [("Content-Length", "0")], b"")
        else:
            with closing(HTTPConnection(HOST, proxy.target, timeout=60)) as server:
                self._relay(server, body, fault)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = forward

    def _body(self) -> bytes:
        if self.headers["Transfer-Encoding"] != "chunked":
            return self.rfile.read(int(self.headers["Content-Length"] or 0))
        chunks, size = [], 1
        while size:
            size = int((line := self.rfile.readline()) or b"0", 16)
            chunks += line, self.rfile.read(size + 2)
        return b"".join(chunks)

    def _relay(self, server: HTTPConnection, body: bytes, fault: str) -> None:
        sent = body[: len(body) // 2] if fault else body
        server.request(self.command, self.path, sent or None, dict(self.headers))
        if sent != body:
            return
        answer = server.getresponse()
        content = answer.read()
        # After a "short" answer, unlike after a "cut" one, HTTP cannot tell that a part is missing.
        dropped = {"Transfer-Encoding", "Connection", "Content-Length" * (fault == "short")}
        headers = [one for one in answer.getheaders() if one[0] not in dropped]
        self._answer(answer.status, headers, content[: len(content) // 2] if fault else content)

    def _answer(self, status: int, headers: list[tuple[str, str]], content: bytes) -> None:
        self.send_response_only(status)
        for header in (*headers, ("Connection", "close")):
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(content)

    def handle(self) -> None:
        with suppress(OSError):
            super().handle()
