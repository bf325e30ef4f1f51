"""Tests of the requests to Kubernetes, against a scripted server on loopback."""

import json
import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
import trustme

from dynamo_ray.cluster.kubernetes import api, storage
from dynamo_ray.cluster.kubernetes.api import Api, ApiError

FOUND = 200, {"metadata": {"labels": {"topology.kubernetes.io/zone": "a"}}}, {}
CUT = None  # the connection ends without a reply


def refusal(code, reason, **headers):
    return code, {"kind": "Status", "reason": reason, "message": "the server's words"}, headers


class Handler(BaseHTTPRequestHandler):
    def answer(self):
        body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        self.server.asked.append((self.command, self.path, body and json.loads(body)))
        if (reply := self.server.replies.pop(0)) is not CUT:
            code, content, headers = reply
            self.send_response_only(code)
            for name, value in headers.items():
                self.send_header(name.replace("_", "-"), value)
            self.end_headers()
            self.wfile.write(
                content if isinstance(content, bytes) else json.dumps(content).encode()
            )

    do_GET = do_POST = do_PATCH = do_DELETE = answer


@pytest.fixture
def server(tmp_path, monkeypatch):
    """A server that gives its `replies` in turn. `pauses` has the client's sleeps."""
    authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    authority.cert_pem.write_to_path(tmp_path / "ca.crt")
    (tmp_path / "namespace").write_text("shop")
    (tmp_path / "token").write_text("token")
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        server.replies, server.asked, server.pauses = [], [], []
        monkeypatch.setattr(api, "ACCOUNT", tmp_path)
        monkeypatch.setattr(api, "time", type("Clock", (), {"sleep": server.pauses.append}))
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
        monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(server.server_port))
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize(
    "passing",
    [
        refusal(429, "TooManyRequests"),
        refusal(500, "InternalError"),
        refusal(504, "Timeout"),
        refusal(409, "Conflict"),
        (502, b"<html>a proxy's page", {}),
        (200, b'{"cut', {}),
        CUT,
    ],
)
def test_request_is_repeated_after_a_passing_error(server, passing):
    server.replies = [passing, passing, FOUND]
    Api().create("secrets", {"metadata": {"name": "carts-ray"}})
    assert len(server.asked) == 3 and server.pauses[0] < server.pauses[1]


def test_request_waits_as_long_as_the_server_asks_and_gives_up_after_ten_retries(server):
    server.replies = [refusal(429, "TooManyRequests", Retry_After="7")] * 20
    with pytest.raises(ApiError, match="TooManyRequests") as raised:
        Api().get("configmaps", "carts-state")
    assert server.pauses == [7] * 10 and raised.value.is_passing


@pytest.mark.parametrize(
    ("reply", "shown"),
    [
        (refusal(403, "Forbidden"), "(Forbidden): the server's words"),
        (refusal(401, "Unauthorized"), "service account is gone"),
        (refusal(422, "Invalid"), "(Invalid): the server's words"),
        ((404, b"a proxy knows no such path", {}), "404"),  # which does not say that none exists
    ],
)
def test_lasting_refusal_ends_at_once_and_shows_its_reason(server, reply, shown):
    server.replies = [reply]
    with pytest.raises(ApiError) as raised:
        Api().get("statefulsets", "carts")
    assert shown in str(raised.value) and not raised.value.is_passing and not server.pauses


def test_absent_and_existing_objects_are_no_errors(server):
    server.replies = [refusal(404, "NotFound"), refusal(409, "AlreadyExists")]
    assert Api().get("secrets", "carts-ray") is None
    Api().create("secrets", {"metadata": {"name": "carts-ray"}})
    assert not server.pauses


def test_repeated_deletion_spares_the_pods_successor(server):
    server.replies = [CUT, refusal(409, "Conflict")]
    Api().delete("pods", "carts-2", "old")
    request = "DELETE", "/api/v1/namespaces/shop/pods/carts-2", {"preconditions": {"uid": "old"}}
    assert server.asked == [request] * 2


def test_storage_container_restarts_in_its_zone_without_the_api_server(
    server, tmp_path, monkeypatch
):
    started = []
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path))
    monkeypatch.setattr(storage.os, "execv", lambda _, command: started.append(command))
    server.replies = [CUT] * 11
    with pytest.raises(ApiError):
        storage.main("host1", "labels")
    server.replies = [FOUND, CUT]
    storage.main("host1", "labels"), storage.main("host1", "labels")
    assert started[0] == started[1] and "dynamo-ray/zone=a," in " ".join(started[0])
