"""Tests of the rolling upgrade's order and error handling, with a fake Ray."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import pytest

from dynamo_ray.actors.fleet import ClusterInfo
from dynamo_ray.actors.upgrading import rolling_restart
from dynamo_ray.actors.upgrading.rolling_restart import ObservedCluster
from dynamo_ray.add_ons.redis import port_setting
from dynamo_ray.cluster.changing import upgrading
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import COORDINATOR_ROLE, NODE_ROLE, MemberRecord, View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.rolling import GONE, MemberState, in_order
from dynamo_ray.core.release import PROTOCOL, VERSION
from dynamo_ray.core.settings import Settings, SettingsError
from dynamo_ray.errors import BadRequestError, OtherReleaseError, UnavailableError

OLD = "0.1.0"
MEMBERS = tuple(Member(bytes([i] * 8), f"n{i}") for i in (1, 2, 3))
VIEW = View().with_records(
    [MemberRecord(b"1" * 14, 0, b"c" * 8, COORDINATOR_ROLE, "c1", "127.0.0.1", 7)]
)


class FakeCluster:
    """A fake cluster that tracks each member's release and records the restarts in order."""

    def __init__(self, *coordinators: str) -> None:
        self.found = {
            name: MemberState(name, role, "up", OLD, VERSION, "", "here", installed_level=PROTOCOL)
            for role, names in ((NODE_ROLE, ("n1", "n2", "n3")), (COORDINATOR_ROLE, coordinators))
            for name in names
        }
        self.pids = dict.fromkeys(self.found, 1)
        self.done: list[str] = []
        self.hints: list[int] = []
        self.ending = ""
        """The member whose old process answers one more time."""
        self.broken = ""
        """The member that fails after its restart."""
        self.is_taken = False
        """Whether the upgrade lock is held."""
        self.suspected: dict[str, float] = {}
        """Members that the others cannot reach because their encryption differs."""
        self.substitute = ""
        self.ignores = False
        """Whether restarted members keep their old encryption setting."""
        self.place = ClusterInfo(
            ClusterConfig(bytes(16), "carts", Settings(), MEMBERS), VIEW, [b"s"]
        )

    def observe(self, cluster: str) -> ObservedCluster:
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
        return ObservedCluster(
            self.place, 0, described, found, frozenset(described), self.substitute
        )

    def restart_keeper_actor(self, cluster):
        pass

    def with_installed(self, seen: ObservedCluster) -> tuple[MemberState, ...]:
        return seen.members

    def encryption_problems(self, seen: ObservedCluster, encrypt: str) -> dict[str, str]:
        return {"here": "the certificate has expired"} if encrypt == "/expired" else {}

    def restart(self, seen: ObservedCluster, member: MemberState, encrypt: str) -> None:
        assert self.is_taken
        assert not any(one.get("hints") for one in seen.described.values())
        assert not self.ending
        assert len(self.done) < 50, "the upgrade restarts members without end"
        self.ending = member.name
        self.done.append(member.name)
        self.pids[member.name] += 1
        state = "failed" if member.name == self.broken else "up"
        encrypt = member.encrypt if self.ignores else encrypt
        self.found[member.name] = replace(
            member, state=state, runs=VERSION, level=member.installed_level, encrypt=encrypt
        )
        self.suspected.pop(member.name, None)

    def describe(self, cluster: str, member: MemberState) -> dict[str, Any]:
        known = self.found[member.name]
        if self.ending:
            self.ending = ""
            return {"state": "up", "pid": self.pids[member.name] - 1, "runs": known.runs}
        description = {"state": known.state, "pid": self.pids[member.name], "runs": known.runs}
        description |= {"encrypt": known.encrypt, "level": known.level}
        return {**description, "problem": "no disk"} if known.state == "failed" else description

    @contextmanager
    def upgrade_lock(self, cluster: str) -> Iterator[None]:
        assert not self.is_taken
        self.is_taken = True
        try:
            yield
        finally:
            self.is_taken = False

    def start_substitute(self, seen: ObservedCluster, encrypt: str) -> None:
        self.substitute = "up"
        self.done.append("c0 comes")

    def stop_substitute(self, seen: ObservedCluster) -> None:
        assert seen.substitute and all(one.state == "up" for one in seen.members)
        self.substitute = ""
        self.done.append("c0 goes")


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    return install_fake(monkeypatch, FakeCluster("c1", "c2"))


def install_fake(monkeypatch: pytest.MonkeyPatch, cluster: FakeCluster) -> FakeCluster:
    for name in (
        "observe",
        "with_installed",
        "upgrade_lock",
        "encryption_problems",
        "restart",
        "describe",
    ):
        monkeypatch.setattr(rolling_restart, name, getattr(cluster, name))
    for name in ("start_substitute", "stop_substitute", "restart_keeper_actor"):
        monkeypatch.setattr(rolling_restart, name, getattr(cluster, name))
    for name in ("POLL_S", "DETECT_S"):
        monkeypatch.setattr(upgrading, name, 0.0)
    monkeypatch.setattr(upgrading, "save_addresses", lambda *_: None)
    return cluster


def test_upgrade_restarts_members_one_by_one_when_healthy(fake: FakeCluster) -> None:
    fake.hints = [4, 2, 1]
    upgrade = upgrading.upgrade("carts", dry_run=False, timeout_s=5)
    assert fake.done == ["n1", "n2", "n3", "c1", "c2"] == list(upgrade.turns)
    assert upgrading.upgrade("carts", dry_run=False, timeout_s=5).turns == ()
    assert len(fake.done) == 5


def test_upgrade_of_all_members_restarts_up_to_date_ones_too(fake: FakeCluster) -> None:
    for name, one in fake.found.items():
        fake.found[name] = replace(one, runs=VERSION, level=PROTOCOL)
    assert upgrading.upgrade("carts", dry_run=False, timeout_s=5).turns == ()
    upgrade = upgrading.upgrade("carts", dry_run=False, timeout_s=5, everybody=True)
    assert fake.done == ["n1", "n2", "n3", "c1", "c2"] == list(upgrade.turns)


def test_members_with_the_same_version_but_another_protocol_are_restarted(
    fake: FakeCluster,
) -> None:
    levels = {"n2": PROTOCOL - 1, "c1": PROTOCOL + 1}
    for name, one in fake.found.items():
        fake.found[name] = replace(one, runs=VERSION, level=levels.get(name, PROTOCOL))
    upgrade = upgrading.upgrade("carts", dry_run=False, timeout_s=5)
    assert fake.done == ["n2", "c1"] == list(upgrade.turns)


def test_upgrade_is_refused_if_a_members_installed_package_lacks_the_target_protocol_version(
    fake: FakeCluster,
) -> None:
    fake.found["n2"] = replace(fake.found["n2"], installed_level=5)
    with pytest.raises(BadRequestError, match=rf"found {VERSION} \(protocol 5\) instead of proto"):
        upgrading.upgrade("carts", dry_run=False, timeout_s=5)
    assert fake.done == []


def test_upgrade_stops_if_a_restarted_member_does_not_run_the_target_protocol_version(
    fake: FakeCluster,
) -> None:
    fake.found["n1"] = replace(fake.found["n1"], installed_level=5)  # installed after the check
    with pytest.raises(TimeoutError, match="n1 did not come back"):
        upgrading.execute("carts", 0.05)
    assert fake.done == ["n1"]


def test_dry_run_restarts_no_member(fake: FakeCluster) -> None:
    assert len(upgrading.upgrade("carts", dry_run=True, timeout_s=5).turns) == 5
    assert fake.done == []


def test_upgrade_stops_at_a_failed_member_and_can_be_continued(fake: FakeCluster) -> None:
    fake.broken = "n2"
    with pytest.raises(TimeoutError, match=r"n2 did not come back with .* \(no disk\)"):
        upgrading.execute("carts", 0.05)
    assert fake.done == ["n1", "n2"]
    fake.broken = ""
    fake.found["n2"] = replace(fake.found["n2"], state="up")
    upgrading.execute("carts", 5)
    assert fake.done == ["n1", "n2", "n3", "c1", "c2"]


def test_member_without_a_process_is_started_first(
    fake: FakeCluster,
) -> None:
    fake.found["n3"] = replace(fake.found["n3"], state=GONE, runs="")
    upgrading.execute("carts", 5)
    assert fake.done == ["n3", "n1", "n2", "c1", "c2"]


def test_upgrade_restarts_no_member_while_another_is_down(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upgrading, "SETTLE_S", 0.05)
    fake.found["n3"] = replace(fake.found["n3"], state="down")
    with pytest.raises(UnavailableError, match="no member may be stopped now: n3 is down"):
        upgrading.execute("carts", 5)
    assert fake.done == []


def test_temporary_coordinator_serves_while_the_only_coordinator_restarts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    fake = install_fake(monkeypatch, FakeCluster("c1"))
    upgrading.execute("carts", 5)
    assert fake.done == ["n1", "n2", "n3", "c0 comes", "c1", "c0 goes"]
    assert upgrading.plan("carts").ends == ()


@pytest.mark.parametrize("ends", [0, 1])
def test_next_upgrade_removes_a_leftover_temporary_coordinator(
    monkeypatch: pytest.MonkeyPatch, ends: int
) -> None:
    """The next upgrade stops a substitute coordinator that an interrupted upgrade left running."""
    fake = install_fake(monkeypatch, FakeCluster("c1"))

    def interrupted(*_: Any) -> None:
        raise KeyboardInterrupt

    which = ("restart", "stop_substitute")[ends]
    for name in ("n1", "n2", "n3"):
        fake.found[name] = replace(fake.found[name], runs=VERSION, level=PROTOCOL)
    with monkeypatch.context() as broken, pytest.raises(KeyboardInterrupt):
        broken.setattr(rolling_restart, which, interrupted)
        upgrading.execute("carts", 5)
    assert fake.substitute == "up" and upgrading.plan("carts").ends == ("c0",)
    upgrading.upgrade("carts", dry_run=False, timeout_s=5)
    assert fake.done == ["c0 comes", "c1", "c0 goes"] and not fake.substitute


def test_member_too_busy_to_report_its_version_is_not_restarted(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, one in fake.found.items():
        fake.found[name] = replace(one, runs="" if name == "n2" else VERSION, level=PROTOCOL)
    monkeypatch.setattr(upgrading, "SETTLE_S", 0.05)
    with pytest.raises(UnavailableError, match="n2 is too busy to report which release it runs"):
        upgrading.execute("carts", 5)
    observe = fake.observe

    def in_the_end(cluster: str) -> ObservedCluster:
        seen = observe(cluster)
        fake.found["n2"] = replace(fake.found["n2"], runs=VERSION, level=PROTOCOL)
        return seen

    monkeypatch.setattr(rolling_restart, "observe", in_the_end)
    monkeypatch.setattr(upgrading, "SETTLE_S", 5.0)
    upgrading.execute("carts", 5)
    assert fake.done == []


# ---- encryption


@pytest.fixture
def kept(fake: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Put all members on the current release; return a log of the saved encryption settings."""
    for name, one in fake.found.items():
        fake.found[name] = replace(one, runs=VERSION, level=PROTOCOL)
    written: list[str] = []
    monkeypatch.setattr(
        upgrading,
        "_save_encryption",
        lambda seen, how: written.append(f"{how} after {len(fake.done)}"),
    )
    return written


def encryptions(fake: FakeCluster) -> set[str]:
    return {one.encrypt for one in fake.found.values()}


def test_encrypt_option_restarts_only_members_not_yet_encrypted(
    fake: FakeCluster, kept: list[str]
) -> None:
    fake.found["n2"] = replace(fake.found["n2"], encrypt="/tls")
    upgrade = upgrading.upgrade("carts", dry_run=False, timeout_s=5, encrypt="/tls")
    assert fake.done == ["n1", "n3", "c1", "c2"] == list(upgrade.turns)
    assert encryptions(fake) == {"/tls"} and upgrade.encrypt == "/tls"
    assert kept == ["/tls after 0"], "the setting must be saved before the first restart"
    for same in ("/tls", "", None):
        assert not upgrading.upgrade("carts", dry_run=False, timeout_s=5, encrypt=same).turns
    upgrading.upgrade("carts", dry_run=False, timeout_s=5, encrypt="off")
    assert encryptions(fake) == {""} and kept[1:] == [" after 4"]


def test_upgrade_to_tls_fails_if_a_member_restarts_without_tls(
    fake: FakeCluster, kept: list[str]
) -> None:
    fake.ignores = True
    with pytest.raises(TimeoutError, match=r"n1 did not come back with .*, with TLS"):
        upgrading.execute("carts", 0.05, encrypt="/tls")
    assert fake.done == ["n1"]


def test_upgrade_leaves_tls_settings_unchanged_unless_the_encrypt_option_is_given(
    fake: FakeCluster, kept: list[str]
) -> None:
    fake.found["n2"] = replace(fake.found["n2"], encrypt="/tls")
    upgrading.execute("carts", 5, everybody=True)
    assert len(fake.done) == 5 and fake.found["n2"].encrypt == "/tls" and not kept
    assert encryptions(fake) == {"", "/tls"}


def test_upgrade_restarts_no_member_if_the_requested_tls_setting_is_invalid_or_unsupported(
    fake: FakeCluster, kept: list[str]
) -> None:
    with pytest.raises(SettingsError, match=r"^the certificate has expired$"):
        upgrading.upgrade("carts", dry_run=False, timeout_s=5, encrypt="/expired")
    with pytest.raises(SettingsError, match='give "secret", "ray"'):
        upgrading.upgrade("carts", dry_run=False, timeout_s=5, encrypt="tls")
    assert fake.done == kept == []


def test_switch_to_shared_secret_tls_is_refused_while_redis_port_is_on(
    fake: FakeCluster, kept: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(port_setting, "read", lambda cluster_id: 6379)
    with pytest.raises(SettingsError, match=r"cannot be combined .* `dynamo-ray redis --port off`"):
        upgrading.upgrade("carts", dry_run=False, timeout_s=5, encrypt="secret")
    assert fake.done == kept == []
    assert upgrading.plan("carts", encrypt="/tls").turns
    monkeypatch.setattr(port_setting, "read", lambda cluster_id: None)
    assert upgrading.plan("carts", encrypt="secret").turns


def test_tls_can_be_turned_off_again_after_enabling_it_made_a_member_unreachable(
    fake: FakeCluster, kept: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The unreachable member itself may be restarted, but no other until it is reachable again."""
    monkeypatch.setattr(upgrading, "SETTLE_S", 0.05)
    fake.found["n1"] = replace(fake.found["n1"], encrypt="/tls")
    fake.suspected["n1"] = 9.0
    with pytest.raises(UnavailableError, match="n2 cannot reach n1"):
        upgrading.upgrade("carts", dry_run=False, timeout_s=5, encrypt="/tls")
    assert fake.done == []
    upgrading.upgrade("carts", dry_run=False, timeout_s=5, encrypt="off")
    assert fake.done == ["n1"] and encryptions(fake) == {""}


def test_upgrade_error_names_machines_without_the_new_version(fake: FakeCluster) -> None:
    fake.found["n2"] = replace(fake.found["n2"], machine="east", installed=OLD)
    broken = {"machine": "west", "installed": "", "problem": "SyntaxError: half"}
    fake.found["n3"] = replace(fake.found["n3"], **broken)
    with pytest.raises(BadRequestError, match=r"\(east: found 0\.1\.0; west: SyntaxError"):
        upgrading.upgrade("carts", dry_run=False, timeout_s=5)
    assert fake.done == []


def test_one_member_that_is_two_releases_behind_refuses_the_upgrade(fake):
    fake.found["n3"] = replace(fake.found["n3"], runs="0.0.7", level=PROTOCOL - 2)
    with pytest.raises(OtherReleaseError, match=rf"0\.0\.7 .* {VERSION}.*`dynamo-ray stop`"):
        upgrading.upgrade("carts", dry_run=False, timeout_s=5)
    assert fake.done == []


@pytest.mark.parametrize("outage", [{"lacks": "memory"}, {"lacks": "disk"}, {"state": "down"}])
def test_restart_that_brings_a_node_back_does_not_wait_out_another_outage(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch, outage: dict[str, str]
) -> None:
    def observe(cluster: str) -> ObservedCluster:
        seen = fake.observe(cluster)
        seen.described["n1"] |= outage
        return seen

    monkeypatch.setattr(rolling_restart, "observe", observe)
    for name, one in fake.found.items():
        state = GONE if name == "n2" else "up"
        fake.found[name] = replace(one, state=state, runs=VERSION, level=PROTOCOL)
    fake.is_taken = True
    upgrading.Rollout("carts", 1.0, task="restart").run(["n2"])
    assert fake.done == ["n2"]
