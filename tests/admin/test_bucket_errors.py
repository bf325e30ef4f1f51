"""Tests of refusals and silence of S3, GCS and Azure, with pyarrow's clients and a mock server."""

import json
import subprocess
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from pyarrow import fs

from dynamo_ray.admin import backup as backups
from dynamo_ray.admin import backup_retries as retries
from dynamo_ray.errors import BackupError
from dynamo_ray.storage.errors import OutageError, WriteFailedError
from dynamo_ray.storage.locations import RemoteFolder, open_location
from dynamo_ray.storage.remote import systems, transfers
from dynamo_ray.storage.remote.requests import Request

pytestmark = pytest.mark.extended

URIS = {
    "s3": "s3://key:secret@bucket/b?region=us-east-1&scheme=http&endpoint_override={}",
    "gs": "gs://anonymous@bucket/b?scheme=http&endpoint_override={}",
    "abfs": "abfs://account@{}/bucket/b?enable_tls=false&credential_kind=anonymous",
}


class Refusing(BaseHTTPRequestHandler):
    """Answers each request with the status and error code of `server.answer_to`; 0 is silence."""

    protocol_version, timeout = "HTTP/1.1", 120
    server: Any

    def handle_expect_100(self) -> bool:
        # Azure's library misreads an answer that arrives together with "100 Continue", and aborts.
        return self.headers["Content-Length"] == "0" or super().handle_expect_100()

    def answer(self) -> None:
        status, code = self.server.answer_to(self.requestline)
        self.server.requests.append(self.requestline)
        self.rfile.read(int(self.headers["Content-Length"] or 0) if status else -1)
        if not status:
            return
        kind, body = "xml", f"<Error><Code>{code}</Code><Message>no</Message></Error>"
        if "/storage/v1/" in self.path:
            kind, body = (
                "json",
                json.dumps({"size": "1"} if status == 200 else {"error": {"code": status}}),
            )
        self.send_response_only(status)
        if body := body * (self.command != "HEAD" and status != 201):
            self.send_header("Content-Type", f"application/{kind}")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Connection", "close")
        self.send_header("x-ms-error-code", code)
        self.send_header("x-ms-request-server-encrypted", "true")
        self.send_header("ETag", "1")
        self.send_header("Last-Modified", self.date_time_string())
        self.end_headers()
        self.wfile.write(body.encode())

    do_GET = do_HEAD = do_PUT = do_POST = answer


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    with ThreadingHTTPServer(("127.0.0.1", 0), Refusing) as one:
        vars(one).update(requests=[], address=f"127.0.0.1:{one.server_port}")
        threading.Thread(target=one.serve_forever, args=[0.01], daemon=True).start()
        yield one
        one.shutdown()


def store_in(folder: Path, kind: str, **methods: Any) -> RemoteFolder:
    """Return a bucket of this kind whose files are in `folder`."""
    inner = fs.SubTreeFileSystem(str(folder.parent), fs.LocalFileSystem())
    names = "get_file_info", "open_input_file", "open_input_stream", "open_output_stream"
    system = SimpleNamespace(type_name=kind, **{x: getattr(inner, x) for x in names} | methods)
    return RemoteFolder(system, folder.name, f"{kind}://bucket", retries.retried)


@pytest.mark.parametrize(
    "store, status, code, advice",
    [
        ("s3", 403, "RequestTimeTooSkewed", "clock"),
        ("s3", 403, "InvalidObjectState", "archive tier"),
        ("gs", 403, "forbidden", "credentials"),
        ("gs", 404, "notFound", "create the bucket"),
        ("gs", 412, "conditionNotMet", "bucket's settings"),
        ("abfs", 403, "AuthenticationFailed", "credentials"),
        ("abfs", 401, "NoAuthenticationInformation", "credentials"),
        ("abfs", 404, "ContainerNotFound", "create the bucket"),
        ("abfs", 409, "BlobArchived", "archive tier"),
    ],
)
def test_a_refusal_is_no_outage_and_creates_no_container(
    server: Any, monkeypatch: Any, store: str, status: int, code: str, advice: str
) -> None:
    monkeypatch.setattr(retries, "RETRY_FOR_S", 0)
    monkeypatch.setattr(systems, "SILENCE_S", 60)
    server.answer_to, uri = lambda _: (status, code), URIS[store].format(server.address)
    for read in backups.listing, backups.opened:
        with pytest.raises(BackupError, match=advice) as raised:
            read(uri)
        assert raised.type is BackupError
    with pytest.raises(WriteFailedError, match=advice):
        (folder := open_location(uri)).make_dir("new")
        folder.write("new/file", [b"x"])
    assert not [x for x in server.requests if x.startswith("PUT") and "restype=container" in x]


def test_silence_is_an_outage_and_the_process_exits(server: Any) -> None:
    commits = iter([(403, "AuthenticationFailed")])

    def answer_to(request: str) -> tuple[int, str]:
        if "download" in request and "alt=media" not in request:
            return 200, ""
        if "comp=blocklist" in request:
            return next(commits, (0, ""))
        if "upload" in request:
            return (201, "") if request.startswith("PUT") else (404, "ContainerNotFound")
        return (400, "") if request.startswith("HEAD") else (0, "")

    program = """if True:
        import sys
        from dynamo_ray.admin.backup import listing, open_location
        from dynamo_ray.admin import backup_retries as retries
        retries.RETRY_FOR_S = retries.systems.SILENCE_S = 0.2
        _, gcs, azure = sys.argv
        for call in (
            lambda: listing(gcs),
            lambda: listing(azure),
            lambda: open_location(gcs, retrying=retries.retried).read("download"),
            lambda: open_location(azure).write("upload", [b"x"]),
        ):
            try:
                call()
            except Exception as error:
                print(type(error).__name__)
    """
    server.answer_to, uris = answer_to, [URIS[x].format(server.address) for x in ("gs", "abfs")]
    ran = subprocess.run([sys.executable, "-c", program, *uris], capture_output=True, timeout=60)
    errors = [b"BackupUnavailableError"] * 2 + [b"OutageError", b"RefusedWriteError"]
    assert (ran.returncode, ran.stdout.split()) == (0, errors), ran.stderr
    assert not next(commits, None)


@pytest.fixture
def fast_clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The time of the retries, which advances by a second whenever they read it."""
    now = [0.0]

    def read() -> float:
        now[0] += 1
        return now[0]

    monkeypatch.setattr(retries, "runtime", SimpleNamespace(monotonic=read))
    monkeypatch.setattr(retries, "POLL_S", 0.005)
    return now


@pytest.mark.parametrize("kind, attempts", [("gcs", 3), ("abfs", 1)])
def test_silent_upload_is_repeated_only_where_a_late_one_does_no_harm(
    tmp_path: Path, fast_clock: list[float], kind: str, attempts: int
) -> None:
    ended, before = threading.Event(), set(threading.enumerate())
    folder = store_in(tmp_path, kind, open_output_stream=lambda _: ended.wait(60))
    with pytest.raises(OutageError, match="does not answer"):
        folder.write("file", [b"x"])
    waiting = set(threading.enumerate()) - before
    ended.set()
    assert len(waiting) == attempts and 35 <= fast_clock[0] < 40


def test_slow_transfer_is_no_silence(monkeypatch: pytest.MonkeyPatch) -> None:
    now, looked = [0.0], threading.Semaphore(0)

    def send(on_step: Any) -> str:
        for _ in range(3):
            on_step(60)
            now[0] += 60
            assert all(looked.acquire(timeout=10) for _ in range(4))
        return "sent"

    clock = SimpleNamespace(monotonic=lambda: looked.release() or now[0])
    monkeypatch.setattr(retries, "runtime", clock)
    monkeypatch.setattr(retries, "POLL_S", 0.005)
    assert retries.retried(Request("write", send, times_out=False)) == "sent"


@pytest.mark.parametrize("kind", ["gcs", "abfs"])
def test_file_is_moved_in_steps(tmp_path: Path, kind: str, monkeypatch: Any) -> None:
    monkeypatch.setattr(transfers, "STEP_BYTES", 3)
    (folder := store_in(tmp_path, kind)).write("file", [b"ab\xa5defg", b"", b"h"])
    assert (folder.read("file"), folder.read("file", 1, 5)) == (b"ab\xa5defgh", b"b\xa5def")


@pytest.mark.parametrize("kind, state", [("abfs", "unfinished"), ("gcs", "damaged")])
def test_empty_manifest_is_an_interrupted_upload_only_on_azure(
    tmp_path: Path, monkeypatch: Any, kind: str, state: str
) -> None:
    (backup := tmp_path / "carts-20260101T000000Z").mkdir()
    (backup / "MANIFEST").touch()
    monkeypatch.setattr(backups, "open_location", lambda *_, **__: store_in(tmp_path, kind))
    assert [one.state for one in backups.listing("")] == [state]


class Uploads(Refusing):
    """Accepts uploads, but answers those that carry `CONTENT` with `server.errors` first."""

    def answer(self) -> None:
        if "/account/" in self.path and self.command != "PUT":  # Azure's library looks for a folder
            return super().answer()
        if self.headers["Transfer-Encoding"] == "chunked":
            body = b""
            while size := int(self.rfile.readline(), 16):
                body += self.rfile.read(size + 2)[:-2]
            self.rfile.readline()
        else:
            body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        is_gcs = "/storage/v1/" in self.path
        status, code = 201 if "/account/" in self.path else 200, ""
        text = json.dumps({"size": str(len(self.server.stored))}) if is_gcs else ""
        if "alt=media" in self.path:
            text = self.server.stored
        elif CONTENT.encode() in body:
            self.server.uploads += 1
            if self.server.errors:
                status, code = self.server.errors.pop(0)
                text = f"<Error><Code>{code}</Code><Message>no</Message></Error>"
                text = json.dumps({"error": {"code": status, "message": code}}) if is_gcs else text
        self.send_response_only(status)
        if text:
            self.send_header("Content-Type", f"application/{'json' if is_gcs else 'xml'}")
        self.send_header("Content-Length", str(len(text)))
        self.send_header("Connection", "close")
        self.send_header("Location", f"http://{self.server.address}/upload/storage/v1/session")
        self.send_header("x-ms-error-code", code)
        self.send_header("x-ms-request-server-encrypted", "true")
        self.send_header("ETag", "1")
        self.send_header("Last-Modified", self.date_time_string())
        self.end_headers()
        self.wfile.write(text.encode())

    do_GET = do_HEAD = do_PUT = do_POST = answer


CONTENT = "the bytes of a partition"


def upload_to(server: Any, store: str, error: tuple[int, str], stored: str = "") -> None:
    vars(server).update(RequestHandlerClass=Uploads, errors=[error], stored=stored, uploads=0)
    server.answer_to = lambda line: (404, "ContainerNotFound") if "file" in line else (400, "")
    folder = open_location(URIS[store].format(server.address), retrying=retries.retried)
    folder.write("file", [CONTENT.encode()])


@pytest.mark.parametrize(
    "store, code",
    [
        ("s3", "IncompleteBody"),
        ("s3", "BadDigest"),
        ("s3", "InvalidDigest"),
        ("s3", "InvalidPart"),
        ("s3", "XAmzContentSHA256Mismatch"),
        ("s3", "XAmzContentChecksumMismatch"),
        ("gs", 'Provided CRC32C "AAAAAA==" doesn\'t match calculated CRC32C "2HvlZg==".'),
        ("gs", 'Provided MD5 hash "AA==" doesn\'t match calculated MD5 hash "2H==".'),
        ("gs", "There should be 24 byte(s) according to the Content-Range header."),
        ("abfs", "Md5Mismatch"),
        ("abfs", "Crc64Mismatch"),
    ],
)
def test_damaged_upload_is_repeated(server: Any, monkeypatch: Any, store: str, code: str) -> None:
    monkeypatch.setattr(systems, "SILENCE_S", 60)
    upload_to(server, store, (400, code))
    assert server.uploads == 2


@pytest.mark.parametrize("store", URIS)
def test_other_bad_upload_is_not_repeated(server: Any, monkeypatch: Any, store: str) -> None:
    monkeypatch.setattr(systems, "SILENCE_S", 60)
    with pytest.raises(WriteFailedError):
        upload_to(server, store, (400, "InvalidPartOrder"))


def test_upload_that_gcs_may_not_replace_counts_only_if_it_has_the_same_bytes(
    server: Any, monkeypatch: Any
) -> None:
    monkeypatch.setattr(systems, "SILENCE_S", 60)
    refusal = 403, "a@b does not have storage.objects.delete access to the Cloud Storage object."
    upload_to(server, "gs", refusal, stored=CONTENT)
    with pytest.raises(WriteFailedError, match="allow deleting"):
        upload_to(server, "gs", refusal, stored=CONTENT.upper())
