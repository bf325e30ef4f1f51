"""One member after the other, whatever happens meanwhile; what Ray does for it is played."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import pytest

from dynamo_ray.actors import rolling_restart
from dynamo_ray.actors.fleet import Place
from dynamo_ray.actors.rolling_restart import Observed
from dynamo_ray.cluster import upgrading
from dynamo_ray.core.membership.charter import Charter
from dynamo_ray.core.membership.membership import COORDINATOR_ROLE, NODE_ROLE, MemberRecord, View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.rolling import GONE, Found, in_order
from dynamo_ray.core.release import VERSION
from dynamo_ray.core.settings import Settings, SettingsError
from dynamo_ray.errors import BadRequestError, UnavailableError

OLD = "0.1.0"
MEMBERS = tuple(Member(bytes([i] * 8), f"n{i}") for i in (1, 2, 3))
VIEW = View().with_records(
    [MemberRecord(b"1" * 14, 0, b"c" * 8, COORDINATOR_ROLE, "c1", "127.0.0.1", 7)]
)


class Played:
    """A cluster as Ray has it: who runs what, and what was done, in its order."""

    def __init__(self, *coordinators: str) -> None:
        self.found = {
            name: Found(name, role, "up", OLD, VERSION, "", "here")
            for role, names in ((NODE_ROLE, ("n1", "n2", "n3")), (COORDINATOR_ROLE, coordinators))
            for name in names
        }
        self.pids = dict.fromkeys(self.found, 1)
        self.done: list[str] = []
        self.hints: list[int] = []
        self.ending = ""
        """Whose process of before answers once more."""
        self.broken = ""
        """Who does not come back."""
        self.is_taken = False
        """Somebody upgrades it."""
        self.suspected: dict[str, float] = {}
        """Who is not heard by those that run another way than he does."""
        self.substitute = ""
        self.ignores = False
        """Whoever starts again is encrypted as before."""
        self.place = Place(Charter(bytes(16), "carts", Settings(), MEMBERS), VIEW, [b"s"])

    def observe(self, cluster: str) -> Observed:
        hints = {"n1": self.hints.pop()} if self.hints else {}
        described = {
            name: {
                "state": one.state,
                "pid": self.pids[name],
                "hints": hints,
                "runs": one.runs,
                "suspected": {} if name in self.suspected else self.suspected,
            }
            for name, one in self.found.items()
        }
        found = in_order(self.found.values())
        return Observed(self.place, 0, described, found, frozenset(), self.substitute)

    def with_installed(self, seen: Observed) -> tuple[Found, ...]:
        return seen.members

    def encryption_problems(self, seen: Observed, encrypt: str) -> dict[str, str]:
        return {"here": "the certificate has expired"} if encrypt == "/expired" else {}

    def old_clients(self, seen: Observed) -> list[str]:
        return ["10.0.0.7"]

    def restart(self, seen: Observed, member: Found, encrypt: str) -> None:
        assert self.is_taken
        assert not any(one.get("hints") for one in seen.described.values())
        assert not self.ending
        self.ending = member.name
        self.done.append(member.name)
        self.pids[member.name] += 1
        state = "failed" if member.name == self.broken else "up"
        encrypt = member.encrypt if self.ignores else encrypt
        self.found[member.name] = replace(member, state=state, runs=VERSION, encrypt=encrypt)
        self.suspected.pop(member.name, None)

    def describe(self, cluster: str, member: Found) -> dict[str, Any]:
        known = self.found[member.name]
        if self.ending:
            self.ending = ""
            return {"state": "up", "pid": self.pids[member.name] - 1, "runs": known.runs}
        told = {"state": known.state, "pid": self.pids[member.name], "runs": known.runs}
        told["encrypt"] = known.encrypt
        return {**told, "problem": "no disk"} if known.state == "failed" else told

    @contextmanager
    def upgrade_lock(self, cluster: str) -> Iterator[None]:
        assert not self.is_taken
        self.is_taken = True
        try:
            yield
        finally:
            self.is_taken = False

    def start_substitute(self, seen: Observed, encrypt: str) -> None:
        self.substitute = "up"
        self.done.append("c0 comes")

    def stop_substitute(self, seen: Observed) -> None:
        assert seen.substitute and all(one.state == "up" for one in seen.members)
        self.substitute = ""
        self.done.append("c0 goes")


@pytest.fixture
def played(monkeypatch: pytest.MonkeyPatch) -> Played:
    return playing(monkeypatch, Played("c1", "c2"))


def playing(monkeypatch: pytest.MonkeyPatch, cluster: Played) -> Played:
    for name in (
        "observe",
        "with_installed",
        "upgrade_lock",
        "encryption_problems",
        "restart",
        "describe",
    ):
        monkeypatch.setattr(rolling_restart, name, getattr(cluster, name))
    for name in ("old_clients", "start_substitute", "stop_substitute"):
        monkeypatch.setattr(rolling_restart, name, getattr(cluster, name))
    for name in ("POLL_S", "NOTICED_S"):
        monkeypatch.setattr(upgrading, name, 0.0)
    monkeypatch.setattr(upgrading, "save_addresses", lambda *_: None)
    return cluster


def test_upgrade_restarts_members_one_by_one_when_healthy(played: Played) -> None:
    played.hints = [4, 2, 1]
    made = upgrading.upgrade("carts", dry_run=False, timeout_s=5)
    assert played.done == ["n1", "n2", "n3", "c1", "c2"] == list(made.turns)
    assert upgrading.upgrade("carts", dry_run=False, timeout_s=5).turns == ()
    assert len(played.done) == 5


def test_upgrade_of_all_members_restarts_up_to_date_ones_too(played: Played) -> None:
    for name, one in played.found.items():
        played.found[name] = replace(one, runs=VERSION)
    assert upgrading.upgrade("carts", dry_run=False, timeout_s=5).turns == ()
    made = upgrading.upgrade("carts", dry_run=False, timeout_s=5, everybody=True)
    assert played.done == ["n1", "n2", "n3", "c1", "c2"] == list(made.turns)


def test_dry_run_restarts_no_member(played: Played) -> None:
    assert len(upgrading.upgrade("carts", dry_run=True, timeout_s=5).turns) == 5
    assert played.done == []


def test_upgrade_stops_at_a_failed_member_and_can_be_continued(played: Played) -> None:
    played.broken = "n2"
    with pytest.raises(TimeoutError, match=r"n2 did not come back with .* \(no disk\)"):
        upgrading.carry_out("carts", 0.05)
    assert played.done == ["n1", "n2"]
    played.broken = ""
    played.found["n2"] = replace(played.found["n2"], state="up")
    upgrading.carry_out("carts", 5)
    assert played.done == ["n1", "n2", "n3", "c1", "c2"]


def test_member_without_a_process_is_started_first(
    played: Played,
) -> None:
    played.found["n3"] = replace(played.found["n3"], state=GONE, runs="")
    upgrading.carry_out("carts", 5)
    assert played.done == ["n3", "n1", "n2", "c1", "c2"]


def test_upgrade_restarts_no_member_while_another_is_down(
    played: Played, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upgrading, "SETTLING_S", 0.05)
    played.found["n3"] = replace(played.found["n3"], state="down")
    with pytest.raises(UnavailableError, match="no member may be stopped now: n3 is down"):
        upgrading.carry_out("carts", 5)
    assert played.done == []


def test_substitute_serves_while_the_only_coordinator_restarts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    played = playing(monkeypatch, Played("c1"))
    upgrading.carry_out("carts", 5)
    assert played.done == ["n1", "n2", "n3", "c0 comes", "c1", "c0 goes"]
    assert upgrading.plan("carts").ends == ()


@pytest.mark.parametrize("ends", [0, 1])
def test_next_upgrade_removes_a_leftover_substitute_coordinator(
    monkeypatch: pytest.MonkeyPatch, ends: int
) -> None:
    """Before the only one was stopped, and after it is back: the next command has it end."""
    played = playing(monkeypatch, Played("c1"))

    def interrupted(*_: Any) -> None:
        raise KeyboardInterrupt

    which = ("restart", "stop_substitute")[ends]
    for name in ("n1", "n2", "n3"):
        played.found[name] = replace(played.found[name], runs=VERSION)
    with monkeypatch.context() as broken, pytest.raises(KeyboardInterrupt):
        broken.setattr(rolling_restart, which, interrupted)
        upgrading.carry_out("carts", 5)
    assert played.substitute == "up" and upgrading.plan("carts").ends == ("c0",)
    upgrading.upgrade("carts", dry_run=False, timeout_s=5)
    assert played.done == ["c0 comes", "c1", "c0 goes"] and not played.substitute


def test_member_too_busy_to_report_its_version_is_not_restarted(
    played: Played, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, one in played.found.items():
        played.found[name] = replace(one, runs="" if name == "n2" else VERSION)
    monkeypatch.setattr(upgrading, "SETTLING_S", 0.05)
    with pytest.raises(UnavailableError, match="n2 is too busy to report which release it runs"):
        upgrading.carry_out("carts", 5)
    observe = played.observe

    def in_the_end(cluster: str) -> Observed:
        seen = observe(cluster)
        played.found["n2"] = replace(played.found["n2"], runs=VERSION)
        return seen

    monkeypatch.setattr(rolling_restart, "observe", in_the_end)
    monkeypatch.setattr(upgrading, "SETTLING_S", 5.0)
    upgrading.carry_out("carts", 5)
    assert played.done == []


# ---- encryption


@pytest.fixture
def kept(played: Played, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """All run this version; what was kept for later starts, and when."""
    for name, one in played.found.items():
        played.found[name] = replace(one, runs=VERSION)
    written: list[str] = []
    monkeypatch.setattr(
        upgrading,
        "_save_encryption",
        lambda seen, how: written.append(f"{how} after {len(played.done)}"),
    )
    return written


def ways(played: Played) -> set[str]:
    return {one.encrypt for one in played.found.values()}


def test_encrypt_option_restarts_only_members_not_yet_encrypted(
    played: Played, kept: list[str]
) -> None:
    played.found["n2"] = replace(played.found["n2"], encrypt="/tls")
    made = upgrading.upgrade("carts", dry_run=False, timeout_s=5, encrypt="/tls")
    assert played.done == ["n1", "n3", "c1", "c2"] == list(made.turns)
    assert ways(played) == {"/tls"} and made.encrypt == "/tls"
    assert kept == ["/tls after 0"], "a start after an interruption has all encrypted"
    assert "before 0.4 cannot use TLS" in made.risks[-1] and "from 10.0.0.7;" in made.risks[-1]
    for same in ("/tls", "", None):
        assert not upgrading.upgrade("carts", dry_run=False, timeout_s=5, encrypt=same).turns
    upgrading.upgrade("carts", dry_run=False, timeout_s=5, encrypt="off")
    assert ways(played) == {""} and kept[1:] == [" after 4"]


def test_member_that_returns_without_tls_fails_the_upgrade(played: Played, kept: list[str]) -> None:
    played.ignores = True
    with pytest.raises(TimeoutError, match=r"n1 did not come back with .*, with TLS"):
        upgrading.carry_out("carts", 0.05, encrypt="/tls")
    assert played.done == ["n1"]


def test_upgrade_without_encrypt_option_keeps_each_encryption(
    played: Played, kept: list[str]
) -> None:
    played.found["n2"] = replace(played.found["n2"], encrypt="/tls")
    upgrading.carry_out("carts", 5, everybody=True)
    assert len(played.done) == 5 and played.found["n2"].encrypt == "/tls" and not kept
    assert ways(played) == {"", "/tls"}


def test_upgrade_to_unusable_encryption_restarts_no_member(played: Played, kept: list[str]) -> None:
    with pytest.raises(SettingsError, match=r"^the certificate has expired$"):
        upgrading.upgrade("carts", dry_run=False, timeout_s=5, encrypt="/expired")
    with pytest.raises(SettingsError, match='give "secret", "ray"'):
        upgrading.upgrade("carts", dry_run=False, timeout_s=5, encrypt="tls")
    played.found["n3"] = replace(played.found["n3"], runs="0.3.0")
    with pytest.raises(BadRequestError, match=r"^n3 cannot use TLS yet; first upgrade all members"):
        upgrading.upgrade("carts", dry_run=False, timeout_s=5, encrypt="/tls")
    assert played.done == kept == []


def test_member_unreachable_since_its_encryption_can_be_reverted(
    played: Played, kept: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The only one who is missed may start again; another one must wait until he is heard."""
    monkeypatch.setattr(upgrading, "SETTLING_S", 0.05)
    played.found["n1"] = replace(played.found["n1"], encrypt="/tls")
    played.suspected["n1"] = 9.0
    with pytest.raises(UnavailableError, match="n2 cannot reach n1"):
        upgrading.upgrade("carts", dry_run=False, timeout_s=5, encrypt="/tls")
    assert played.done == []
    upgrading.upgrade("carts", dry_run=False, timeout_s=5, encrypt="off")
    assert played.done == ["n1"] and ways(played) == {""}


def test_upgrade_error_names_machines_without_the_new_version(played: Played) -> None:
    played.found["n2"] = replace(played.found["n2"], machine="east", installed=OLD)
    broken = {"machine": "west", "installed": "", "problem": "SyntaxError: half"}
    played.found["n3"] = replace(played.found["n3"], **broken)
    with pytest.raises(BadRequestError, match=r"\(east: found 0\.1\.0; west: SyntaxError"):
        upgrading.upgrade("carts", dry_run=False, timeout_s=5)
    assert played.done == []
