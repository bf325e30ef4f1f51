"""Tests of `status`."""

import json
import socket
from dataclasses import replace
from datetime import datetime
from pathlib import Path

import pytest
import trustme

import dynamo_ray
from dynamo_ray.profiles.files import load_profile, save_profile
from dynamo_ray.profiles.restarts import CrashHistory
from dynamo_ray.wire.tls.encryption import ENVIRONMENT
from tests.cli.conftest import Command, Ran, known_as, soon
from tests.support.loopback import Threaded

pytestmark = pytest.mark.extended


def test_status_of_healthy_cluster_exits_0_with_line_per_node(dr: Command, carts: Threaded) -> None:
    done = dr("status")
    assert done.code == 0
    text = done.out.decode()
    assert "N=3 R=2 W=2" in text and "HEALTHY" in text
    lines = [line for line in text.splitlines()[2:] if "without the fast path" not in line]
    assert "share one machine" in lines.pop()
    first = [line.split()[0] for line in lines]
    assert first[:5] == ["n1", "n2", "n3", "n4", "n5"]
    assert set(first[5:]) <= {"c1", "c2"} and first[5:]


def test_status_shows_encryption_and_certificate_expiry(
    dr: Command, at_home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = trustme.CA()
    one = authority.issue_cert("127.0.0.1", not_after=datetime(2099, 12, 24))
    for name, content in (
        ("tls.crt", one.cert_chain_pems[0]),
        ("tls.key", one.private_key_pem),
        ("ca.crt", authority.cert_pem),
    ):
        (tmp_path / name).write_bytes(content.bytes())
    monkeypatch.setenv(ENVIRONMENT, str(tmp_path))
    with Threaded(tmp_path / "sealed") as threaded:
        known_as("sealed", threaded)
        threaded.run(threaded.cluster.healthy())
        assert "synced   encrypted until 2099-12-24   HEALTHY" in dr("status").out.decode()


def test_status_with_the_json_option_prints_the_cluster_state_as_json(
    dr: Command, carts: Threaded
) -> None:
    known = dr("status", "--json").json
    assert known["schema"] == "dynamo_ray.status/1" and known["healthy"]
    assert [node["name"] for node in known["nodes"]] == ["n1", "n2", "n3", "n4", "n5"]
    assert known["partitions_by_copies_up"] == {"3": 256}


def test_status_reports_lost_ray_head(dr: Command, carts: Threaded) -> None:
    profile = load_profile("carts")
    assert profile is not None
    with socket.create_server(("127.0.0.1", 0)) as head:
        address = f"[::ffff:127.0.0.1]:{head.getsockname()[1]}"
        config = carts.cluster.config
        own = replace(profile, name=config.name, cluster_id=config.cluster_id.hex())
        save_profile(replace(own, ray_address=address))
        assert "Ray's head" not in dr("status", "-c", "carts").out.decode()
    done = dr("status", "-c", "carts")
    assert done.code == 0 and f"! Ray's head at {address} does not answer" in done.out.decode()
    assert f"`dynamo-ray stop {config.name}`" in done.out.decode()
    assert dr("status", "-c", "carts", "--json").json["ray_head_lost"] == address


def test_status_exits_9_and_names_dead_node(dr: Command, fragile: Threaded) -> None:
    fragile.run(fragile.cluster.kill_node("n2"))
    done = dr("status")
    assert done.code == 9
    text = done.out.decode()
    assert "DEGRADED" in text and "n2 is down" in text and "2 of 3 owners up" in text
    copies = dr("status", "--json").json["partitions_by_copies_up"]
    assert copies["2"] > 0 and sum(copies.values()) == 32
    CrashHistory(fragile.cluster.config.name, "n2", "life").note(
        "OSError: the disk takes no writes"
    )
    assert "! n2 is down: OSError: the disk takes no writes\n" in dr("status").out.decode()
    assert dr("status", "--json").json["trouble"] == {"n2": "OSError: the disk takes no writes"}


def test_status_exits_9_until_hinted_handoff_completes(dr: Command, fragile: Threaded) -> None:
    fragile.run(fragile.cluster.kill_node("n2"))
    for i in range(20):
        assert dr("put", f"key-{i}", "v").code == 0
    done = soon(lambda: dr("status"), lambda status: "→n2" in status.out.decode())
    assert done.code == 9 and "hints wait" in done.out.decode()
    fragile.run(fragile.cluster.start_node("n2"))
    assert soon(lambda: dr("status"), lambda status: status.code == 0).code == 0


def test_status_watch_repeats_until_interrupted(
    dr: Command, carts: Threaded, monkeypatch: pytest.MonkeyPatch
) -> None:
    import asyncio

    seen: list[float] = []

    async def sleep(seconds: float) -> None:
        seen.append(seconds)
        if len(seen) == 3:
            raise KeyboardInterrupt

    real = asyncio.sleep
    monkeypatch.setattr(asyncio, "sleep", lambda s, *rest: sleep(s) if s == 0.5 else real(s, *rest))
    done = dr("status", "--watch", "0.5", "--json")
    assert done.code == 130 and len(done.lines) == 3


def test_output_in_a_pipe_is_plain(dr: Command, carts: Threaded) -> None:
    for arguments in (["status"], ["ring"], ["--help"], ["get", "--help"], ["where", "k"]):
        done = dr(*arguments)
        assert b"\x1b" not in done.out and "\x1b" not in done.err
        assert "│" not in done.out.decode()


def test_force_color_and_no_color_variables_are_respected(
    dr: Command, carts: Threaded, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    assert b"\x1b[32mHEALTHY" in dr("status").out
    monkeypatch.setenv("NO_COLOR", "1")
    assert b"\x1b" not in dr("status").out
    assert json.loads(dr("status", "--json").out)


def test_status_counts_neither_deleted_nor_expired_keys(dr: Command, fragile: Threaded) -> None:
    with dynamo_ray.connect(address=fragile.address, token=fragile.cluster.token) as client:
        for keys in (client.with_options(w=3), client.exact):
            keys.put_many(dict.fromkeys("abcd", b"v"), timeout_s=20)
            keys.delete("a", timeout_s=20)
            keys.put("b", b"v", ttl_s=0.001, timeout_s=20)

    def totals(ran: Ran) -> list[int]:
        nodes = ran.json["nodes"]
        counts = [*nodes], [node["exact"] for node in nodes]
        return [sum(x[what] for x in some) for some in counts for what in ("live_keys", "keys")]

    found = soon(lambda: dr("status", "--json"), lambda ran: totals(ran) == [6, 12, 6, 12])
    assert totals(found) == [6, 12, 6, 12]
    _, head, *rows = (line.split() for line in dr("status").out.decode().splitlines())
    shown = [row for row in rows if row[0].startswith("n")]
    assert sum(int(row[head.index("KEYS")]) for row in shown) == 6
    assert sum(int(row[head.index("EXACT") + 1]) for row in shown) == 6  # BYTES has a unit
