"""Tests of what `dynamo-ray usage` and `dynamo-ray activity` print."""

import threading

import pytest

import dynamo_ray
from dynamo_ray.cluster.connecting import sessions
from dynamo_ray.core.coordination.activity import ClientName

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("carts")]
PARTITIONS = 16
ODD = b"\x1b[2J\n\xff:1"


def test_usage_prints_prefixes_and_keys_escaped(dr):
    with dynamo_ray.connect("carts") as client:
        client.put_many({ODD: bytes(9000), **{f"p{number}:1": b"" for number in range(30)}}, w=3)
    rows = [line.split() for line in dr("usage").out.decode().splitlines()]
    assert rows[1][:3] == [r"\x1b[2J\n\xff:", "ordinary", "1"] and rows[1][-2:] == ["100", "%"]
    assert rows[21][:3] == ["(other", "prefixes)", "11"] and rows[22][:2] == ["(total)", "31"]
    assert rows[25][0] == r"\x1b[2J\n\xff:1"
    found = dr("usage", "--json").json
    assert found["keys"] == 31 and found["largest"][0]["key_base64"] == "G1sySgr/OjE="


def test_long_key_widens_only_its_own_row(dr):
    with dynamo_ray.connect("carts") as client:
        client.put_many({"cart:1": b"", "page:" + "x" * 1000: b""}, w=3)
    (wide,) = [line for line in dr("usage").out.decode().splitlines() if len(line) > 80]
    assert wide.startswith("page:" + "x" * 1000)


def test_activity_prints_keys_and_clients_escaped_and_keeps_them_from_the_metrics(dr, monkeypatch):
    monkeypatch.setattr(sessions, "own_name", lambda: ClientName("web", 7, actor="\x1b[2J\nshop"))
    done = threading.Event()

    def hammer():
        while not done.wait(0.005):
            client.get(ODD)

    with dynamo_ray.connect("carts", timeout_s=10) as client:
        (thread := threading.Thread(target=hammer)).start()
        try:
            shown, found = dr("activity", "--for", "1"), dr("activity", "--for", "1", "--json").json
        finally:
            done.set()
            thread.join()
    row = shown.out.decode().splitlines()[3]
    assert row.startswith(r"\x1b[2J\n\xff:1") and row.endswith(r"actor \x1b[2J\nshop, web pid 7")
    assert found["keys"][0]["client"]["actor"] == "\x1b[2J\nshop"
    assert b"shop" not in dr("metrics").out + dr("status", "--json").out
