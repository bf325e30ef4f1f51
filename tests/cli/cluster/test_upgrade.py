"""Tests of the plan, confirmation and errors of `dynamo-ray upgrade`, with a fake Ray."""

import logging
from dataclasses import replace
from typing import Any

import pytest

from cli.cluster import upgrade
from dynamo_ray.cluster.changing import upgrading
from dynamo_ray.cluster.changing.upgrading import Upgrade
from dynamo_ray.core.membership.membership import COORDINATOR_ROLE, NODE_ROLE
from dynamo_ray.core.membership.rolling import MemberState
from dynamo_ray.errors import BadRequestError, UnavailableError
from tests.cli.conftest import Command

FOUND = (
    MemberState("n1", NODE_ROLE, "up", "0.2", "0.9", "", "east"),
    MemberState("c1", COORDINATOR_ROLE, "up", "0.9", "0.9", "", "west"),
)


class FakeCluster:
    """A fake cluster that returns a fixed upgrade plan and records the options of the upgrade."""

    name = "carts"
    plan = Upgrade("0.9", FOUND, ("n1",), risks=("writes may fail",))
    failure: BaseException | None = None
    waited: float | None = None
    everybody = False
    encrypt: str | None = None

    def planned(self, name: str, everybody: bool, encrypt: str | None) -> Upgrade:
        if isinstance(self.failure, BadRequestError):
            raise self.failure
        return replace(self.plan, encrypt=encrypt)

    def execute(self, name: str, timeout_s: float, everybody: bool, encrypt: str | None) -> None:
        self.waited, self.everybody, self.encrypt = timeout_s, everybody, encrypt
        logging.getLogger("dynamo_ray.upgrade").info("n1 runs 0.9, 1 of 1")
        if self.failure is not None:
            raise self.failure


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    cluster = FakeCluster()
    monkeypatch.setattr(upgrade, "attached", lambda target: cluster)
    monkeypatch.setattr(upgrading, "plan", cluster.planned)
    monkeypatch.setattr(upgrading, "execute", cluster.execute)
    monkeypatch.setenv("DYNAMO_RAY_CLUSTER", "carts")
    return cluster


def test_upgrade_shows_plan_and_progress(dr: Command, fake: FakeCluster) -> None:
    done = dr("upgrade", "--yes", "--wait", "7")
    assert (done.code, done.out, fake.waited) == (0, b"", 7)
    lines = [line.split() for line in done.err.splitlines()]
    assert lines[1] == ["n1", "up", "0.2", "0.9", "east"]
    assert "! writes may fail" in done.err and "n1 runs 0.9, 1 of 1" in done.err
    assert done.err.endswith("all members of carts run 0.9\n")


def test_upgrade_plan_shows_protocol_versions_to_tell_apart_builds_of_the_same_release(
    dr: Command, fake: FakeCluster
) -> None:
    members = tuple(
        replace(FOUND[0], runs="0.9", level=level, installed_level=8) for level in (7, 8)
    )
    fake.plan = replace(fake.plan, members=members)
    rows = [" ".join(line.split()) for line in dr("upgrade", "--dry-run").err.splitlines()]
    assert rows[1:3] == ["n1 up 0.9 (protocol 7) 0.9 (protocol 8) east", "n1 up 0.9 0.9 east"]


@pytest.mark.parametrize("version", ["0.9", "0.9.dev0"])
def test_only_development_builds_suggest_forcing_an_upgrade_of_an_up_to_date_cluster(
    dr: Command, fake: FakeCluster, version: str
) -> None:
    fake.plan = replace(fake.plan, version=version, turns=())
    assert ("add --all" in dr("upgrade").err) is (version != "0.9")


@pytest.mark.parametrize(("words", "code"), [(("--dry-run",), 0), ((), 2)])
def test_upgrade_changes_nothing_without_confirmation(
    dr: Command, fake: FakeCluster, words: tuple[str, ...], code: int
) -> None:
    done = dr("upgrade", *words)
    assert (done.code, fake.waited) == (code, None)
    assert "restart n1" in done.err


def test_upgrade_all_option_restarts_every_member(dr: Command, fake: FakeCluster) -> None:
    assert dr("upgrade", "--yes", "--all").code == 0 and fake.everybody


def test_upgrade_needs_no_confirmation_if_all_members_are_up_to_date(
    dr: Command, fake: FakeCluster
) -> None:
    fake.plan = Upgrade("0.9", FOUND, ())
    done = dr("upgrade", "--json")
    assert (done.code, fake.waited) == (0, None)
    assert done.json["schema"] == "dynamo_ray.upgrade/1" and done.json["turns"] == []
    assert done.json["members"][0]["runs"] == "0.2"


def test_upgrade_with_encrypt_option_shows_current_encryption(
    dr: Command, fake: FakeCluster
) -> None:
    done = dr("upgrade", "--yes", "--encrypt", "/tls")
    assert (done.code, fake.encrypt) == (0, "/tls")
    lines = [line.split() for line in done.err.splitlines()]
    assert lines[0][-1] == "ENCRYPT" and lines[1][-1] == "off"
    assert "upgrade cluster carts to 0.9 with --encrypt /tls: restart n1" in done.err
    assert done.err.endswith("all members of carts run 0.9 with --encrypt /tls\n")
    fake.failure = KeyboardInterrupt()
    stderr = dr("upgrade", "--yes", "--encrypt", "/tls").err
    assert stderr.endswith("run `dynamo-ray upgrade --encrypt /tls` again to continue\n")


def test_upgrade_stops_a_temporary_coordinator_left_by_an_earlier_upgrade(
    dr: Command, fake: FakeCluster
) -> None:
    fake.plan = Upgrade("0.9", FOUND, (), ends=("c0",))
    done = dr("upgrade", "--yes")
    assert fake.waited and "0.9: end c0, which stood in for a coordinator\n" in done.err


@pytest.mark.parametrize(
    ("failure", "code", "words"),
    [
        (TimeoutError("n1 did not come back"), 9, "keep serving"),
        (KeyboardInterrupt(), 130, "again to continue"),
        (UnavailableError(2, 1, "n2 is down"), 4, "n2 is down"),
        (BadRequestError("0.9 is not installed on east"), 2, "not installed on east"),
    ],
)
def test_failed_upgrade_says_why_in_last_line(
    dr: Command, fake: FakeCluster, failure: Any, code: int, words: str
) -> None:
    fake.failure = failure
    done = dr("upgrade", "--yes")
    assert done.code == code and words in done.err.splitlines()[-1]
    assert "Traceback" not in done.err
