"""Tests of backups on a real S3 server: outages, refusals, damage and secrets."""

import asyncio
import errno
import os
import threading
import uuid
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import cli.repair.backup
from dynamo_ray import BackupUnavailableError, DynamoError, read_dataset
from dynamo_ray.admin import backup_retries as retries
from dynamo_ray.admin import restore as restoring
from dynamo_ray.admin.backup import listing, opened
from dynamo_ray.admin.restore import ClusterInternals
from dynamo_ray.cluster.connecting.by_address import arguments_for
from dynamo_ray.cluster.maintenance import backups
from dynamo_ray.storage import disk
from dynamo_ray.storage.locations import open_location
from dynamo_ray.storage.remote import systems
from tests.cli.conftest import Command, Ran
from tests.support.loopback import Threaded
from tests.support.s3 import KEY, LOGIN, SECRET, Proxy, files_at, s3_server, uri_at

pytestmark = pytest.mark.extended

PARTITIONS = 2
NAME = "carts-20260101T000000Z"
MISLEADING = "damaged", "corrupt", "another backup", "no backup", "never finished", "unfinished"


@pytest.fixture(scope="module", autouse=True)
def no_aws_account() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            patch.delenv(name)
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        patch.setenv("AWS_CONFIG_FILE", os.devnull)
        patch.setenv("AWS_SHARED_CREDENTIALS_FILE", os.devnull)
        yield


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with s3_server(tmp_path_factory.mktemp("s3")) as port:
        yield port


@pytest.fixture
def proxy(port: int) -> Iterator[Proxy]:
    with Proxy(port) as proxy, proxy.listening():
        yield proxy


@pytest.fixture
def inside(carts: Threaded, monkeypatch: pytest.MonkeyPatch) -> ClusterInternals:
    found = ClusterInternals(carts.cluster.config, carts.cluster.view(), carts.cluster.secrets)
    monkeypatch.setattr(cli.repair.backup, "internals_of", lambda _: found)
    monkeypatch.setattr(retries, "RETRY_FIRST_S", 0.001)
    return found


@pytest.fixture
def backup(dr: Command, inside: ClusterInternals, caplog: pytest.LogCaptureFixture) -> Command:
    """A function that runs a `backup` command, and checks that it shows no secret."""

    def command(*words: str) -> Ran:
        ran = dr("backup", *words, *["--yes"] * (words[0] == "restore"))
        assert "hush" not in f"{ran}{caplog.text}"
        return ran

    assert dr("put", "k", "saved").code == dr("put", "e", "saved", "--exact").code == 0
    return command


@pytest.fixture
def place() -> str:
    return f"bucket/{uuid.uuid4().hex}"


@pytest.fixture
def made(backup: Command, port: int, place: str) -> str:
    """The path of a whole backup in `place`."""
    return f"{place}/{backup('create', uri_at(port, place), '--json').json['name']}"


def every_command(port: int, made: str, login: str = LOGIN) -> list[tuple[str, ...]]:
    place, one = uri_at(port, made.rpartition("/")[0], login), uri_at(port, made, login)
    return [("create", place), ("list", place), ("verify", one), ("restore", one)]


def assert_failed(ran: Ran, code: int, text: str) -> None:
    assert (ran.code, ran.out) == (code, b"") and text in ran.err, ran
    assert not any(word in ran.err for word in MISLEADING), ran


def test_printed_and_returned_locations_restore_the_keys(
    backup: Command,
    dr: Command,
    carts: Threaded,
    inside: Any,
    port: int,
    place: str,
    monkeypatch: Any,
) -> None:
    uri = uri_at(port, place)
    assert backup("list", uri, "--json").json["backups"] == []
    assert backup("verify", uri_at(port, f"{place}/{NAME}")).code == 3
    printed = backup("create", uri).out.decode().strip()
    returned = backups.back_up(arguments_for(carts.address, carts.cluster.token), uri, True)
    folder, found = opened(returned)
    assert "hush" not in repr([returned, folder, found, folder.read(f"{found.name}/MANIFEST")])
    assert [one.state for one in listing(uri)] == ["whole", "whole"]
    dr("delete", "k")
    assert backups.restore(inside, f"{returned}", True, b"", False).ordinary.restored == 1
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
    assert dr("put", "k", "later").code == dr("put", "e", "later", "--exact").code == 0
    assert backup("restore", printed, "--overwrite").code == 0
    assert dr("get", "k").out == dr("get", "e", "--exact").out == b"saved"


def test_renamed_backup_in_a_bucket_is_listed_and_restored(
    backup: Command, port: int, place: str, made: str
) -> None:
    files = files_at(port)
    for name in opened(uri_at(port, made))[0].names(Path(made).name):
        for copy in f"{place}/last year/{name}", f"bucket/{name}":
            files.copy_file(f"{made}/{name}", copy)
    files.copy_file(f"{made}/MANIFEST", f"{place}/notes")
    assert {one.name for one in listing(uri_at(port, place))} == {"last year", Path(made).name}
    for path in f"{place}/last%20year/", "bucket":
        assert backup("restore", uri_at(port, path)).code == 0


@pytest.mark.parametrize("fault", ["503", "cut"])
def test_every_command_outlasts_a_short_outage(
    backup: Command, proxy: Proxy, made: str, fault: str
) -> None:
    for words in every_command(proxy.port, made):
        proxy.fail(fault, "PUT" if words[0] == "create" else "GET", times=7)
        assert backup(*words).code == 0 and proxy.left <= 0


def test_upload_in_several_parts_is_repeated_whole(proxy: Proxy, place: str) -> None:
    folder = open_location(uri_at(proxy.port, place), retrying=retries.retried)
    parts = [os.urandom(1 << 20)] * 11
    proxy.fail("cut", "PUT partNumber=1", times=2)
    folder.write("large", iter(parts))
    assert proxy.struck == 2 and hash(folder.read("large")) == hash(b"".join(parts))


@pytest.mark.parametrize(
    "fault, requests",
    [
        ("503", ""),
        ("503", "MANIFEST"),
        ("503", ".arrow"),
        ("404", ""),
        ("404", "MANIFEST"),
        ("404", ".arrow"),
        ("cut", "GET MANIFEST"),
        ("cut", "GET .arrow"),
        ("short", "GET .arrow"),
        ("short", "list-type"),
    ],
)
def test_lasting_outage_is_neither_damage_nor_absence(
    backup: Command, proxy: Proxy, made: str, monkeypatch: Any, fault: str, requests: str
) -> None:
    monkeypatch.setattr(retries, "RETRY_FOR_S", 0.001)
    proxy.fail(fault, requests)
    _, list_, verify, restore = every_command(proxy.port, made)
    commands = [verify, restore, (*restore, "--prefix=k")] * (requests != "list-type")
    for words in commands + [list_] * (".arrow" not in requests):
        assert_failed(backup(*words), 4, "try again later")


def test_request_to_a_hanging_server_ends(
    backup: Command, proxy: Proxy, made: str, monkeypatch: Any
) -> None:
    monkeypatch.setattr(retries, "RETRY_FOR_S", 0)
    monkeypatch.setattr(systems, "SILENCE_S", 1)
    proxy.fail("hang", "GET .arrow")
    assert_failed(backup("verify", uri_at(proxy.port, made)), 4, "try again later")
    assert proxy.struck <= 2


def test_refused_connection_is_an_outage(
    backup: Command, port: int, made: str, monkeypatch: Any
) -> None:
    with Proxy(port) as proxy, ExitStack() as stack:
        with monkeypatch.context() as patch:
            patch.setattr(retries, "RETRY_FOR_S", 0.001)
            for words in every_command(proxy.port, made):
                assert_failed(backup(*words), 4, "try again later")
        monkeypatch.setattr(
            retries._log, "warning", lambda *_: stack.enter_context(proxy.listening())
        )
        assert backup("verify", uri_at(proxy.port, made)).code == 0


def test_outage_after_the_verification_stops_a_restore(
    inside: Any, proxy: Proxy, made: str, monkeypatch: Any
) -> None:
    monkeypatch.setattr(retries, "RETRY_FOR_S", 0)
    monkeypatch.setattr(restoring, "verify", lambda *_: proxy.fail("503"))
    with pytest.raises(BackupUnavailableError, match=r"stopped partway.*503"):
        backups.restore(inside, uri_at(proxy.port, made), False, b"", False)


def test_interruption_ends_the_retries(
    inside: Any, proxy: Proxy, made: str, monkeypatch: Any
) -> None:
    found, retrying = opened(uri_at(proxy.port, made)), threading.Event()
    monkeypatch.setattr(retries._log, "warning", lambda *_: retrying.set())
    monkeypatch.setattr(retries, "RETRY_FIRST_S", 0.1)
    proxy.fail("503", times=24)

    async def scenario() -> None:
        task = asyncio.create_task(restoring.restore(inside, *found, lambda *_: None))
        assert await asyncio.to_thread(retrying.wait, 60)
        task.cancel()

    asyncio.run(scenario())  # it waits for the thread that retries
    assert proxy.left


@pytest.mark.parametrize("fault", ["503", "cut"])
@pytest.mark.parametrize("file", ["exact-", "MANIFEST"])
def test_interrupted_backup_is_unfinished(
    backup: Command, proxy: Proxy, place: str, monkeypatch: Any, fault: str, file: str
) -> None:
    monkeypatch.setattr(retries, "RETRY_FOR_S", 0.001)
    proxy.fail(fault, f"PUT {file}")
    assert_failed(backup("create", uri_at(proxy.port, place)), 4, "try again later")
    found = listing(uri_at(proxy.target, place))
    assert found or file != "MANIFEST"
    for one in found:
        assert one.state == "unfinished"
        assert backup("restore", uri_at(proxy.target, f"{place}/{one.name}")).code == 8


def test_wrong_credentials_and_a_missing_bucket_are_named(
    backup: Command, port: int, made: str
) -> None:
    for login in f"{KEY}:hushWrong@", "hushNobody:hushWrong@":
        for words in every_command(port, made, login):
            assert_failed(backup(*words), 1, "check the credentials")
    for words in every_command(port, f"no-{made}")[1:]:
        assert_failed(backup(*words), 1, "create the bucket")
    # SeaweedFS denies this write, because it would create the bucket for an administrator.
    assert_failed(backup("create", uri_at(port, "no-bucket/x")), 1, "cannot write")


@pytest.mark.parametrize("damage", ["changed", "shortened", "deleted"])
def test_real_damage_is_found(backup: Command, port: int, made: str, damage: str) -> None:
    folder, found = opened(uri := uri_at(port, made))
    content = folder.read(path := found.path(min(found.files)))
    if damage == "deleted":
        files_at(port).delete_file(f"{made}/{Path(path).name}")
    else:
        folder.write(path, [content[:-1], b"\0" * (damage == "changed")])
    verified = backup("verify", uri, "--json")
    assert verified.code == 9 and list(verified.json["damaged"]) == [path]
    assert backup("restore", uri).code == 8


@pytest.mark.parametrize(
    "call, name",
    [("stat", "folder"), ("stat", "MANIFEST"), ("open", "MANIFEST"), ("open", "arrow")],
)
def test_local_read_error_is_neither_damage_nor_absence(
    backup: Command, tmp_path: Path, monkeypatch: Any, call: str, name: str
) -> None:
    folder, real = str(tmp_path / "folder"), getattr(os, call)
    made = backup("create", folder).out.decode().strip()

    def failing(path: Any, *more: Any, **options: Any) -> Any:
        if name in str(path).removeprefix(str(tmp_path)):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return real(path, *more, **options)

    monkeypatch.setattr(os, call, failing)
    for words in [("verify", made), ("restore", made)] + [("list", folder)] * (name != "arrow"):
        ran = backup(*words)
        assert_failed(ran, 1, os.strerror(errno.EIO))


def test_sparse_local_file_is_damage(backup: Command, tmp_path: Path, monkeypatch: Any) -> None:
    backup("create", str(tmp_path))
    monkeypatch.setattr(disk, "SPARSE_BYTES", 0)
    monkeypatch.setattr(disk, "SPARSE_RATIO", 0)
    assert [one.state for one in listing(str(tmp_path))] == ["damaged"]


@pytest.mark.parametrize(
    "right, wrong",
    [
        ("", ""),
        ("%2F", "/"),
        ("%2F", " @'\\"),
        (":hush", ":1/hush"),
        ("?", "?token=hushMore&"),
        ("s3:", "other:"),
        ("://", ":/"),
        ("://", "//"),
    ],
)
def test_no_error_shows_a_secret(
    dr: Command, carts: Threaded, monkeypatch: Any, tmp_path: Path, right: str, wrong: str
) -> None:
    monkeypatch.setattr(retries, "RETRY_FOR_S", 0)
    monkeypatch.chdir(tmp_path)
    with Proxy(0) as closed:
        uri = uri_at(closed.port, f"bucket/{NAME}").replace(right, wrong, 1)
        for line in "backup create", "backup verify", "backup list x", "backup", "dump", "load":
            ran = dr(*line.split(), uri, "--json")
            assert ran.code and "hush" not in str(ran) and "a bug" not in ran.err
        for call, given in [
            (listing, uri),
            (opened, uri),
            (opened, uri.replace(NAME, "x")),
            (read_dataset, uri),
            (lambda given: backups.back_up(None, given, True), uri.encode()),
        ]:
            with pytest.raises(DynamoError) as raised:
                call(given)
            error = raised.value
            while error:
                assert "hush" not in f"{error!r} {vars(error)}"
                error = error.__cause__ or error.__context__
