"""Tests of the `status` table with large numbers, and of its warnings."""

from dataclasses import replace
from xml.etree import ElementTree

import pytest

from cli.monitor import status, status_warnings
from dynamo_ray.admin.autoscaling_status import autoscaling_status
from dynamo_ray.admin.status import NodeStatus, Status, status_from
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.settings import Settings
from tests.core.membership.test_crowding import members_at, ring_of


def node_with(number: int, **options: object) -> NodeStatus:
    address, memory = f"127.0.0.1:3885{number}", {"used": 800_000_000, "bound": 10**9}
    fields = {"pid": 1206300, "keys": 400_000, "bytes": 123_400_000, "log_bytes": 98_700_000}
    fields["live_keys"] = 400_000
    fields |= {"address": address, "memory": memory, "longest_hold_ms": 174.0}
    return replace(NodeStatus(f"n{number}", "up"), **(fields | options))  # type: ignore[arg-type]


def shown(capsys: pytest.CaptureFixture[str], *nodes: NodeStatus) -> str:
    known = Status("carts", "00", 3, 2, 2, 256, "written", list(nodes), [])
    readable = sum(node.answers_reads for node in nodes)
    status._show_status(known, {readable: 256})
    return capsys.readouterr().out


@pytest.mark.parametrize("state", ["up", "read-only", "suspected by 5"])
def test_status_table_with_large_numbers_fits_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    monkeypatch.setattr("sys.stdout.isatty", lambda: True, raising=False)
    monkeypatch.setenv("NO_COLOR", "1")
    monkeypatch.setenv("COLUMNS", "80")
    nodes = [node_with(i, state=state, hints={"n5": 12} if i == 1 else {}) for i in range(3)]
    lines = shown(capsys, *nodes).splitlines()
    assert "400,000" in lines[2] and "127.0.0.1:38850" in lines[2]
    assert max(map(len, lines[:5])) <= 80


def test_status_reports_nodes_with_full_disk_or_memory(
    capsys: pytest.CaptureFixture[str],
) -> None:
    disk = {"free": 4_000_000, "total": 250_000_000, "reserve": 48_000_000, "missing": 44_000_000}
    text = shown(capsys, *(node_with(i, state="read-only", disk=disk) for i in range(3)))
    assert "DEGRADED" in text and "its disk is full, or fails (4.0 MB are left, 48.0 MB" in text
    assert "needed); free 44.0 MB of it, and the node goes on by itself" in text
    assert "new data is refused" in text and "owners up" not in text
    memory = {"used": 10**9, "bound": 10**9, "is_nearly_full": True, "lasts_s": 0}
    text = shown(capsys, *(node_with(i, state="full", memory=memory) for i in range(3)))
    assert "n1 has 1.0 GB of 1.0 GB of memory in use and takes no new data" in text
    assert "DEGRADED" in text and "owners up" not in text


@pytest.mark.parametrize(
    ("disk", "told"),
    [
        ({"free": 10**6, "reserve": 3 * 10**6, "missing": 2_500_000}, "free 2.5 MB of it, and"),
        ({"free": 10**9, "reserve": 10**6, "missing": 0}, "though there is room: check the disk"),
        ({}, "its disk is full, or fails"),
    ],
)
def test_status_says_how_much_disk_space_to_free(
    capsys: pytest.CaptureFixture[str], disk: dict[str, int], told: str
) -> None:
    assert told in shown(capsys, *(node_with(i, state="read-only", disk=disk) for i in range(3)))


def test_status_warns_before_memory_runs_out(capsys: pytest.CaptureFixture[str]) -> None:
    memory = {"used": 800_000_000, "bound": 10**9, "is_nearly_full": True, "lasts_s": 300_000}
    text = shown(capsys, node_with(1, memory=memory), node_with(2), node_with(3))
    assert "HEALTHY" in text and "n1 has 800.0 MB of 1.0 GB of memory in use" in text
    assert "at this growth it lasts 83 h" in text and "n2 has" not in text


def test_status_warns_of_members_without_native_code(capsys: pytest.CaptureFixture[str]) -> None:
    lanes = ["native", "Python", "", "Python"]
    text = shown(capsys, *(node_with(i, lane=lane) for i, lane in enumerate(lanes)))
    assert "HEALTHY" in text and "! without the fast path, slower: n1, n3 (`dyn" in text
    assert "slower: all members" in shown(capsys, node_with(1, lane="Python"))
    assert "lane" not in shown(capsys, node_with(1, lane="native"))


def test_status_merges_identical_advice_for_several_nodes(
    capsys: pytest.CaptureFixture[str],
) -> None:
    nodes = [node_with(i, advice=["start Ray so", f"n{i}: renew it"]) for i in range(2)]
    text = shown(capsys, *nodes)
    assert text.count("start Ray so") == 1
    assert text.count("renew it") == 1 and "! n0, n1: renew it" in text


def test_status_reports_members_with_different_versions(capsys: pytest.CaptureFixture[str]) -> None:
    nodes = [node_with(i, version="0.4.0" if i else "0.3.0") for i in range(3)]
    text = shown(capsys, *nodes)
    assert "different versions (0.3.0: n0; 0.4.0: n1, n2); `dynamo-ray upgrade` continues" in text
    assert "version" not in shown(capsys, *nodes[1:])


def test_status_reports_partially_encrypted_cluster(capsys: pytest.CaptureFixture[str]) -> None:
    nodes = [node_with(i, tls={"by": "secret"} if i else {}) for i in range(3)]
    text = shown(capsys, *nodes)
    assert "   encrypted in part   " in text
    assert "! not encrypted, unlike the others: n0; repeat `dynamo-ray upgrade" in text
    assert "encrypted" not in shown(capsys, nodes[0])


def test_status_shows_an_estimated_key_count_with_a_tilde(
    capsys: pytest.CaptureFixture[str],
) -> None:
    text = shown(capsys, node_with(1, live_keys=300_000, live_keys_estimated=True), node_with(2))
    assert "~300,000" in text and " 400,000" in text


def test_status_warns_if_replicas_needlessly_share_a_machine_or_zone() -> None:
    members = members_at("a1", "a1", "a2", "b1", "c1")
    start = placed(ClusterConfig(bytes(16), "carts", Settings(partitions=4), members), View())
    assert not status_from(start, {})[0].crowded
    ring = ring_of(members, (1, 4, 5), (1, 2, 4), (1, 3, 4), (2, 3, 5))
    known, _ = status_from(replace(start, ring=ring), {})
    assert known.to_dict()["crowded"] == {"machine": 1, "zone": 2}
    machine, zone = [one for one in status_warnings.warnings_of(known, {}) if "ring commit" in one]
    assert machine.startswith("1 of 4 partitions have copies that share a machine")
    assert zone.startswith("2 of 4 partitions have copies that share a zone")


def test_status_says_if_all_copies_share_a_machine(capsys: pytest.CaptureFixture[str]) -> None:
    assert "share one machine" in shown(capsys, *map(node_with, range(3)))
    apart = (node_with(i, machine=f"m{i}") for i in range(3))
    assert "share one machine" not in shown(capsys, *apart)


def test_status_shows_the_latest_automatic_node_changes(capsys: pytest.CaptureFixture[str]) -> None:
    old = {"version": 1, "leader": "c1", "replace_after_s": 300.0, "problem": "", "age_s": 500.0}
    old |= {"done": [], "waiting": []}
    new = old | {"version": 2, "age_s": 1.0, "done": [[0, "added n4"]], "waiting": ["n2 stays"]}
    following = autoscaling_status([{"following": old}, {"following": new}, {}])
    known = Status("carts", "00", 3, 2, 2, 256, "written", [node_with(1)], [], following=following)
    status._show_status(known, {3: 256})
    text = capsys.readouterr().out
    assert "gone for 300 s" in text and "added n4" in text and "n2 stays" in text


def test_status_shows_a_node_with_weight_zero_as_drained(
    capsys: pytest.CaptureFixture[str],
) -> None:
    nodes = node_with(1, weight=0), node_with(2, weight=0, owned=3), node_with(3)
    head, _, *rows = shown(capsys, *nodes).splitlines()
    assert [row.split()[1] for row in rows[:3]] == ["drained", "draining", "up"]
    assert "HEALTHY" in head and node_with(1, weight=0, state="silent").label == "silent"


def test_status_has_a_short_repr_and_a_table_for_notebooks() -> None:
    nodes = [node_with(1, machine="<m>", hints={"n2": 7}), NodeStatus("n2", "down")]
    pool = [{"name": "c0", "state": "up", "address": "h:1"}]
    known = Status("carts", "00", 2, 1, 2, 256, "written", nodes, pool)
    assert repr(known) == "Status('carts', degraded, 1 of 2 nodes up, N=2 R=1 W=2)"
    assert repr(nodes) == "[NodeStatus('n1', up, 400,000 keys), NodeStatus('n2', down)]"
    _, *rows = ElementTree.fromstring(known._repr_html_()).iter("tr")
    assert [[*row.itertext()] for row in rows] == [
        ["n1", "up", "<m>", "127.0.0.1:38851", "400,000", "123,400,000", "7"],
        ["n2", "down"],
        ["c0", "up", "h:1"],
    ]


def test_status_includes_warnings_reported_by_coordinators() -> None:
    pool = [{"name": "c1", "advice": ["c1: renew it", "restart"]}]
    known = Status("c", "00", 1, 1, 1, 8, "written", [node_with(1, advice=["n1: renew it"])], pool)
    assert [*status_warnings._advice(known)] == ["n1, c1: renew it", "restart"]


def test_status_shows_the_progress_of_a_recovery_and_the_limit_that_slows_it(
    capsys: pytest.CaptureFixture[str],
) -> None:
    progress = {"behind": {"left": 64, "total": 256, "left_s": 12.0, "is_stuck": False}}
    limits = {"limits.repair_bytes": 8 << 20}
    slow = node_with(3, behind=64, progress=progress, rate_limits=limits, limited_by=[*limits])
    text = shown(capsys, node_with(1), node_with(2), slow)
    assert "DEGRADED" in text and "missed writes (75 % done, about 12 s to go)" in text
    assert "`dynamo-ray settings limits.repair_bytes=256MiB`" in text


@pytest.mark.parametrize(("second", "is_lost"), [(7, True), (8, False)])
def test_status_points_to_accept_loss_only_if_most_owners_of_a_partition_lack_votes(
    capsys: pytest.CaptureFixture[str], second: int, is_lost: bool
) -> None:
    lacking = [
        node_with(number, exact={"without_votes": 1}, missing_votes=[partition])
        for number, partition in ((1, 7), (2, second))
    ]
    text = shown(capsys, *lacking, node_with(3))
    assert "DEGRADED" in text and "that are down" not in text
    assert ("repair accept-loss" in text) == is_lost
