"""Tests that a command which finds nothing names the other kind or Redis database that matches."""

from collections.abc import Iterator
from typing import Any

import pytest

import dynamo_ray
from cli.keys import exact
from dynamo_ray.client.ranges import ScanCursor
from tests.cli.conftest import Command
from tests.support.loopback import Threaded

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("client")]

PARTITIONS = 8
DB = "dynamo-ray:first-seen:db:"
BY_PREFIX = {"keys": 0, "get --prefix": 3, "delete --yes --prefix": 0, "dump - --prefix": 0}
BY_PREFIX |= {"delete --dry-run --prefix": 0, "delete --yes --json --prefix": 0}
OF_EXACT_KEY = {"get {} --exact": 3, "delete {} --exact": 0, "where {} --exact": 0}
OF_EXACT_KEY |= {"renew {} 60": 10, "renew {} 60 --json": 10}
OF_EXACT_KEY |= {"put {} v --exact --if-version 1": 10, "delete {} --exact --if-version 1": 10}
OF_EXACT_KEY |= {"wait {} --timeout 0.3": 10, "wait {} --after 1": 0}


@pytest.fixture
def client(carts: Threaded) -> Iterator[Any]:
    with dynamo_ray.connect("carts", timeout_s=30) as client:
        client.put("cache:1", b"x")
        client.shared_set("tags:1").add("x")
        client.exact.put_many({"login:1": b"x", f"{DB}3:job:1": b"x", f"{DB}12:job:1": b"x"})
        yield client


@pytest.mark.parametrize(("command", "code"), BY_PREFIX.items())
def test_empty_prefix_names_the_kind_that_has_keys(dr: Command, command: str, code: int) -> None:
    in_database = f"--exact with the prefix '{DB}3:job:'" if "delete" in command else ""
    for arguments, message in {
        "login:": "no ordinary keys that begin with 'login:'; there are such exact keys: add --ex",
        "cache: --exact": "there are such ordinary keys: leave out --exact",
        "tags: --exact": "there are such ordinary keys",
        "job:": f"Redis databases 3 and 12 have such keys: use {in_database}",
        "job: --exact": "Redis databases 3 and 12 have such keys",
    }.items():
        done = dr(*command.split(), *arguments.split())
        is_found = "dump" in command and arguments == "login:"  # a dump has both kinds
        assert done.code == code and ("dumped 1 " if is_found else message) in done.err, arguments
    assert "such" not in dr(*command.split(), "nobody:").err


@pytest.mark.parametrize("command", ["keys", "dump - --prefix"])
def test_empty_database_names_where_the_keys_are(dr: Command, command: str) -> None:
    for arguments, message in {
        "cache: --db 3": "there are such ordinary keys: leave out --db for them",
        "login: --db 3": "Redis database 0 has such keys: use --db 0",
        "job: --db 0": "Redis databases 3 and 12 have such keys: use --db 3",
        f"{DB}3:": "dumped 1 " if "dump" in command else "only for exact keys",
    }.items():
        assert message in dr(*command.split(), *arguments.split()).err


@pytest.mark.parametrize(("command", "code"), OF_EXACT_KEY.items())
def test_missing_exact_key_names_its_namesakes(dr: Command, command: str, code: int) -> None:
    for key, message in {
        "cache:1": "there is an ordinary key of that name",
        "tags:1": "there is an ordinary key of that name",
        "job:1": f"3 and 12 have a key of that name: use the exact key '{DB}3:job:1'",
    }.items():
        done = dr(*command.format(key).split())
        assert done.code == code and message in done.err and "does not exist" not in done.err
    done = dr(*command.format("n" * 1024).split())  # too long for a database
    assert done.code == code and "of that name" not in done.err


@pytest.mark.parametrize("command", ["get", "delete"])
def test_missing_ordinary_key_names_a_database(dr: Command, command: str) -> None:
    assert "Redis databases 3 and 12 have a key of that name" in dr(command, "job:1").err


def test_wait_names_the_ordinary_key_while_it_waits(
    dr: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exact, "NOTE_AFTER_S", 0)
    assert "note: there is no exact key 'cache:1'" in dr("wait", "cache:1", "--timeout", "1").err


def test_delete_by_prefix_names_the_kind_that_it_leaves(dr: Command, client: Any) -> None:
    client.put("login:2", b"x")
    done = dr("delete", "--prefix", "login:", "--yes")
    assert "only ordinary keys; there are such exact keys" in done.err and "deleted 1" in done.err
    assert client.exact.get("login:1").found


def test_dump_without_exact_keys_names_the_ordinary_ones(dr: Command, client: Any) -> None:
    client.exact.delete_many(list(client.exact.keys()))
    assert "there are no exact keys; there are such ordinary keys" in dr("dump", "-", "--exact").err


def test_end_of_a_listing_denies_only_later_keys(dr: Command) -> None:
    assert "'login:' after 'login:0'; there are" in dr("keys", "login:", "--after", "login:0").err
    assert not dr("keys", "login:", "--after", "login:1").err


def test_kind_that_cannot_be_listed_is_not_denied(
    dr: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    listed = ScanCursor.keys

    async def keys(self: Any, session: Any, r: int, timeout_s: float, exact: bool) -> Any:
        if exact:
            raise dynamo_ray.DynamoError("too few owners")
        return await listed(self, session, r, timeout_s, exact)

    monkeypatch.setattr(ScanCursor, "keys", keys)
    done = dr("delete", "--prefix", "login:", "--yes")
    assert "no ordinary keys that begin with 'login:'; exact keys could not be checked" in done.err
