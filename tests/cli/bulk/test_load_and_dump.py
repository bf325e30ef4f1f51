"""Tests of `load` and `dump` against a cluster."""

import errno
import gzip
import json
import os
import signal
import subprocess
import sys
import time
from contextlib import redirect_stdout
from pathlib import Path
from unittest.mock import Mock

import pytest

from cli.bulk import dump
from cli.bulk.load import stopped_meanwhile
from dynamo_ray.client import bulk_write as pouring
from dynamo_ray.cluster.connecting.by_address import client_at
from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.profiles.files import Profile, save_profile
from dynamo_ray.profiles.lookup import data_dir_of
from tests.cli.conftest import IN_A_PROCESS, ROOT, Command, known_as
from tests.server.node.full_nodes import little_memory
from tests.support.fsyncs import Fsyncs
from tests.support.loopback import Threaded

pytestmark = pytest.mark.extended

PARTITIONS = 16  # of the shared cluster; a dump or backup reads each one


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    folder = tmp_path / "tree"
    (folder / "deep").mkdir(parents=True)
    for i in range(300):
        (folder / "deep" / f"file-{i}").write_bytes(f"value {i} ".encode() * i)
    (folder / "binary").write_bytes(bytes(range(256)))
    return folder


def test_load_stores_each_file_of_a_folder_and_reports_the_count(
    dr: Command, carts: Threaded, tree: Path
) -> None:
    done = dr("load", str(tree), "--json")
    assert done.code == 0
    assert (done.json["objects"], done.json["refused"]) == (301, 0)
    assert dr("get", "binary").out == bytes(range(256))
    assert dr("get", "deep/file-299").out == b"value 299 " * 299


def test_load_lists_refused_files_and_exits_1(dr: Command, carts: Threaded, tree: Path) -> None:
    (tree / "large").write_bytes(b"x" * (1024 * 1024 + 1))
    done = dr("load", str(tree))
    assert done.code == 1 and done.out == b""
    assert "not loaded: 1" in done.err and "large: the value has 1,048,577 bytes" in done.err
    assert dr("get", "large").code == 3
    assert dr("load", str(tree), "--json").json["refusals"][0]["where"] == "large"


def test_a_dry_run_writes_nothing(dr: Command, fragile: Threaded, tree: Path) -> None:
    done = dr("load", str(tree), "--dry-run", "--json")
    assert done.code == 0 and done.json["objects"] == 301 and done.json["dry_run"]
    assert dr("get", "binary").code == 3
    assert all(not node["keys"] for node in dr("status", "--json").json["nodes"])


@pytest.mark.parametrize("ending", ["csv", "ndjson", "parquet"])
def test_rows_are_loaded_from_csv_ndjson_and_parquet(
    dr: Command, carts: Threaded, tmp_path: Path, ending: str
) -> None:
    file = tmp_path / f"rows.{ending}"
    rows = [{"id": f"{ending}-{i}", "v": f"value {i}"} for i in range(600)]
    if ending == "csv":
        file.write_text("id,v\n" + "".join(f"{row['id']},{row['v']}\n" for row in rows))
    elif ending == "ndjson":
        file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    else:
        import pyarrow as pa
        import pyarrow.parquet as pq

        pq.write_table(pa.Table.from_pylist(rows), file)
    assert dr("load", str(file), "--key", "id", "--value", "v").code == 0
    assert dr("get", f"{ending}-599").out == b"value 599"
    assert dr("load", str(file), "--key", "id").code == 0
    assert json.loads(dr("get", f"{ending}-0").out) == rows[0]


def test_rows_with_duplicate_keys_are_counted_as_replaced(
    dr: Command, carts: Threaded, tmp_path: Path
) -> None:
    file = tmp_path / "rows.csv"
    file.write_text("name,city\n" + "".join(f"{i},city-{i % 7}\n" for i in range(2000)))
    planned = dr("load", str(file), "--key", "city", "--dry-run")
    assert "1,993 of them would replace an earlier one with the same key, so 7" in planned.err
    done = dr("load", str(file), "--key", "city", "--json")
    assert (done.code, done.json["objects"], done.json["replaced"]) == (0, 2000, 1993)
    assert "1,993 of them replaced an earlier one with the same key, so 7 are left" in done.err
    assert len(dr("keys", "city-").out.splitlines()) == 7
    alone = dr("load", str(file), "--key", "name", "--json", "--prefix", "name:")
    assert (alone.json["objects"], alone.json["replaced"]) == (2000, 0)
    assert "replace" not in alone.err and dr("get", "name:1999").code == 0
    some = dr("load", str(file), "--key", "city", "--exact", "--if-absent", "--json")
    assert (some.code, some.json["objects"], some.json["replaced"]) == (1, 7, 0)


def test_load_of_dumped_siblings_keeps_all_values(
    dr: Command, carts: Threaded, tmp_path: Path
) -> None:
    dr("put", "beside", "1")
    dr("put", "beside", "2", "--concurrent")
    file = str(tmp_path / "beside.ndjson")
    dr("dump", file, "--prefix", "beside")
    for options in ((), ("--dry-run",)):
        loaded = dr("load", file, "--json", "--prefix", "other:", *options).json
        assert (loaded["objects"], loaded["replaced"]) == (2, 0)
    assert len(dr("get", "other:beside", "--all").lines) == 2


def test_load_with_missing_key_column_exits_2(dr: Command, carts: Threaded, tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    file.write_text("id,v\n1,2\n")
    done = dr("load", str(file))
    assert done.code == 2 and "id, v" in done.err


@pytest.mark.parametrize("name", ["dump.ndjson", "dump.parquet", "dump.csv"])
def test_a_dump_loads_back_into_another_cluster(
    dr: Command, carts: Threaded, fragile: Threaded, tmp_path: Path, name: str
) -> None:
    """A dump and load preserve non-UTF-8 bytes, empty values and siblings."""
    file = str(tmp_path / name)
    odd = b"caf\xe9".decode(errors="surrogateescape")
    dr("put", odd, "-", "-c", "carts", stdin=b"\xff\x00")
    dr("put", "dump-empty", "", "-c", "carts")
    dr("put", "dump-two", "1", "-c", "carts")
    dr("put", "dump-two", "2", "-c", "carts", "--concurrent")
    dr("put", "dump-gone", "1", "-c", "carts")
    dr("delete", "dump-gone", "-c", "carts")
    dumped = dr("dump", file, "-c", "carts", "--json")
    assert dumped.code == 0
    assert dumped.json["values"] > dumped.json["keys"]
    loaded = dr("load", file, "-c", "fragile", "--json")
    assert loaded.code == 0 and loaded.json["objects"] == dumped.json["values"]
    assert dr("get", odd, "-c", "fragile").out == b"\xff\x00"
    assert dr("get", "dump-empty", "-c", "fragile").code == 0
    two = dr("get", "dump-two", "--all", "-c", "fragile").lines
    assert [line["utf8"] for line in two] == ["1", "2"]
    assert dr("get", "dump-gone", "-c", "fragile").code == 3
    again = dr("dump", "-", "-c", "fragile")
    assert len(again.out.splitlines()) == dumped.json["values"] + 1


def test_large_values_are_dumped(dr: Command, fragile: Threaded, tmp_path: Path) -> None:
    folder = tmp_path / "large"
    folder.mkdir()
    for i in range(20):
        (folder / f"file-{i}").write_bytes(b"x" * (1024 * 1024))
    assert dr("load", str(folder), "--timeout", "10").code == 0
    dumped = dr("dump", str(tmp_path / "large.parquet"), "--json")
    assert (dumped.code, dumped.json["keys"]) == (0, 20)


def test_dump_refuses_to_overwrite_file_without_option(
    dr: Command, carts: Threaded, tmp_path: Path
) -> None:
    file = tmp_path / "dump.ndjson"
    file.write_text("precious")
    assert dr("dump", str(file)).code == 8
    assert file.read_text() == "precious"
    assert dr("dump", str(file), "--overwrite").code == 0
    assert dr("dump", str(tmp_path / "dump.txt")).code == 2


@pytest.mark.parametrize(
    "command",
    [
        "dump {}/d.ndjson",
        "dump {}/d.csv",
        "dump {}/d.parquet --exact",
        "backup create {}/new/place",
    ],
)
def test_reported_files_are_on_the_disk(
    dr: Command, carts: Threaded, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    (folder := tmp_path / "output").mkdir()
    assert dr("put", "synced", "value").code == 0
    fsyncs = Fsyncs(monkeypatch)
    assert dr(*command.format(folder).split()).code == 0
    assert any(folder.iterdir()) and not fsyncs.at_risk(folder)


def test_dump_syncs_a_file_that_the_shell_has_opened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes = []
    monkeypatch.setattr(os, "fsync", lambda fd: sizes.append(os.fstat(fd).st_size))
    with (tmp_path / "dump").open("w") as file, redirect_stdout(file):
        with dump._sink_for(None, False, dump._Result("-")):
            file.buffer.write(b"a row")
    assert sizes == [(tmp_path / "dump").stat().st_size]


@pytest.mark.parametrize(("code", "is_replaced"), [(errno.EIO, False), (errno.EINVAL, True)])
def test_failed_fsync_keeps_the_old_dump_unless_the_file_system_has_no_fsync(
    dr: Command, carts: Threaded, tmp_path: Path, monkeypatch, code: int, is_replaced: bool
) -> None:
    (file := tmp_path / "dump.ndjson").write_text("precious")
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(code, os.strerror(code))))
    assert (dr("dump", str(file), "--overwrite").code == 0) == is_replaced
    assert (file.read_text() != "precious") == is_replaced


def test_incomplete_dump_fails_and_leaves_no_file(
    dr: Command, fragile: Threaded, tmp_path: Path
) -> None:
    """`dump` fails if some partitions have no live owner."""
    dr("load", str(Path(__file__).parent))
    for node in ("n1", "n2", "n3", "n4"):
        fragile.run(fragile.cluster.kill_node(node))
    assert dr("dump", str(tmp_path / "dump.ndjson")).code == 4
    assert not list(tmp_path.glob("*dump*"))


def test_load_reads_stdin_and_dump_writes_stdout(
    dr: Command, carts: Threaded, tmp_path: Path
) -> None:
    table = "piped;name\npiped-1;ä\n".encode("cp1252")
    done = dr("load", "-", "--format", "csv", "--key", "piped", "--value", "name", stdin=table)
    assert done.code == 1 and "--encoding" in done.err and "semicolons" in done.err
    assert dr("get", "piped-1").code == 3
    table = table.replace(b"name", b"n\xe4me")
    done = dr("load", "-", "--format", "csv", "--key", "piped", "--value", "näme", stdin=table)
    assert done.code == 2 and "piped, n\\xe4me" in done.err and "--encoding" in done.err
    options = ("--key", "piped", "--value", "näme", "--encoding", "cp1252", "--delimiter", ";")
    assert dr("load", "-", "--format", "csv", *options, stdin=table).code == 0
    assert dr("get", "piped-1").out == "ä".encode()
    dumped = gzip.compress(dr("dump", "-").out)
    again = dr("load", "-", "--dry-run", "--json", stdin=dumped)
    assert again.code == 0 and again.json["objects"] > 0 and not again.json["refused"]


def test_dump_and_load_use_utf8_in_any_locale(
    dr: Command, dr_in_a_process: Command, fragile: Threaded, tmp_path: Path
) -> None:
    assert dr("put", "Käse", "ß").code == 0
    plain = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    done = dr_in_a_process("dump", "-", **plain)
    assert done.code == 0 and '"key": "Käse", "value": "ß"'.encode() in done.out
    file = tmp_path / "rows.csv"
    file.write_text("Schlüssel,v\nKäse,2\n")
    done = dr_in_a_process("load", str(file), "--key", "Schlüssel", "--value", "v", **plain)
    assert done.code == 0 and dr("get", "Käse").out == b"2"


def test_load_without_reachable_nodes_stops_and_prints_resume_option(
    dr: Command, fragile: Threaded, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pouring, "RETRY_FOR_S", 1.0)
    file = tmp_path / "rows.csv"
    file.write_text("key,v\n" + "".join(f"{i},{i}\n" for i in range(100_000)))
    for node in ("n1", "n2", "n3", "n4", "n5"):
        fragile.run(fragile.cluster.kill_node(node))
    done = dr("load", str(file), "--skip", "5000", "--json")
    assert done.code == 4 and done.json["objects"] == 0
    assert "0 can be reached" in done.err and "--skip 5000" in done.err


def test_failed_load_suggests_a_restart_only_if_the_cluster_is_stopped(at_home: Path) -> None:
    assert stopped_meanwhile("carts") == ""
    create_or_read(data_dir_of("carts"), "carts", StartArguments({}, None, (), ()))
    assert "restart it with `dynamo-ray start carts`" in stopped_meanwhile("carts")
    save_profile(Profile("carts", "00" * 16, ["127.0.0.1:1"], "token"))
    assert stopped_meanwhile("carts") == "", "a running cluster needs no hint"


def test_load_into_full_cluster_stops_at_valid_resume_position(
    dr: Command, tmp_path: Path, at_home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pouring, "RETRY_FOR_S", 1.0)
    little_memory(monkeypatch, "10MB")
    file = tmp_path / "rows.csv"
    wide = "v" * 1000
    file.write_text("key,v\n" + "".join(f"{i},{wide}\n" for i in range(30_000)))
    with Threaded(tmp_path / "small", nodes=3) as threaded:
        known_as("small", threaded)
        done = dr("load", str(file), "--json")
        assert done.code == 4 and "is at its memory limit" in done.err
        passed = int(done.err.split("--skip ")[1])
        assert 0 < passed <= done.json["objects"] < 20_000
        with client_at(threaded.address, threaded.cluster.token) as client:
            create_or_read = client.get_many([str(i) for i in range(passed)])
            assert all(one.found for one in create_or_read.values())


SAYS_THAT_IT_READS = """
import io, os, sys
class Input(io.FileIO):
    def readinto(self, buffer):
        os.write(2, b"reads\\n")
        return super().readinto(buffer)
sys.stdin = io.TextIOWrapper(io.BufferedReader(Input(0)))
"""


@pytest.mark.parametrize("source", ["file", "pipe"])
def test_interrupted_load_exits_130_and_prints_where_to_resume_a_file(
    dr: Command, carts: Threaded, tmp_path: Path, source: str
) -> None:
    file = tmp_path / "rows.csv"
    file.write_text("key,v\n" + "".join(f"interrupted-{i},{i}\n" for i in range(300_000)))
    command = [sys.executable, "-c", (SAYS_THAT_IT_READS + IN_A_PROCESS).format(root=str(ROOT))]
    command += ["load"]
    command += [str(file)] if source == "file" else ["-", "--format", "csv"]
    silent, held = os.pipe()
    loading = subprocess.Popen(
        command,
        stdin=silent,
        stderr=subprocess.PIPE,
        text=True,
        # A process started in the background would ignore SIGINT.
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.default_int_handler),
    )
    try:
        if source == "file":
            deadline = time.monotonic() + 40
            while dr("get", "interrupted-2000").code and time.monotonic() < deadline:
                time.sleep(0.1)
        else:
            assert loading.stderr and loading.stderr.readline() == "reads\n"
        loading.send_signal(signal.SIGINT)
        _, stderr = loading.communicate(timeout=20)
    finally:
        loading.kill()
        os.close(silent)
        os.close(held)
    assert loading.returncode == 130 and "interrupted" in stderr and "Traceback" not in stderr
    if source == "file":
        passed = int(stderr.split("--skip ")[1])
        assert passed > 0 and dr("get", f"interrupted-{passed - 1}").code == 0


@pytest.mark.parametrize("form", ["ndjson", "csv", "parquet"])
def test_each_sibling_keeps_its_expiry_and_the_file_stays_private(
    dr: Command, carts: Threaded, tmp_path: Path, form: str
) -> None:
    def expiries(prefix: str) -> dict[str, int]:
        rows = dr("dump", "-", "--prefix", prefix).lines[1:]
        return {row["value"]: row["expiry_ms"] for row in rows}

    start, file, link = f"life-{form}:", tmp_path / "private", tmp_path / f"dump.{form}"
    dr("put", start + "one", "login", "--ttl", "1000")
    dr("put", start + "two", "kept")
    dr("put", start + "two", "brief", "--ttl", "2000", "--concurrent")
    before = expiries(start)
    assert 0 == before["kept"] < before["login"] < before["brief"]
    file.touch()
    file.chmod(0o640)
    link.symlink_to(file)
    assert dr("dump", str(link), "--prefix", start, "--overwrite").code == 0
    assert link.is_symlink() and file.stat().st_mode & 0o777 == 0o600
    for _ in range(2):
        assert dr("load", str(link), "--prefix", "copy:").code == 0
        assert expiries("copy:" + start) == before
    assert dr("load", str(link), "--ttl", "9000").code == 0
    assert min(expiries(start).values()) > before["brief"]


@pytest.mark.parametrize("kind", [(), ("--exact",)])
def test_dump_and_load_judge_expiry_by_the_clusters_time(dr, carts, tmp_path, monkeypatch, kind):
    from dynamo_ray.admin import clock

    async def later(nodes):
        now = await real(nodes)
        return lambda: now() + 2_000_000

    real, file = clock.cluster_clock, str(tmp_path / "dump.ndjson")
    dr("put", "timed", "v", "--ttl", "1000", *kind)
    only = kind or ("--no-exact",)
    dr("dump", file, "--prefix", "timed", *only)
    assert dr("load", file, "--json", *kind).json["objects"] == 1
    before = dr("dump", "-", "--prefix", "timed", *only).lines[1]["expiry_ms"]
    monkeypatch.setattr(clock, "cluster_clock", later)
    assert dr("load", file, "--json", *kind).json["objects"] == 0
    rows = dr("dump", "-", "--prefix", "timed", *only).lines[1:]
    assert [row["expiry_ms"] > before + 1_000_000 for row in rows] == [True] * len(kind)


def test_load_creates_no_lock_but_values_that_resemble_one(dr, carts, tmp_path):
    file, session = str(tmp_path / "dump.ndjson"), "ada:1042:9f3c2b1a9f3c2b1a"
    dr("put", "dumped-lock-like", session, "--exact", "--ttl", "1000")
    with client_at(carts.address, carts.cluster.token, timeout_s=30) as client:
        with client.exact.lock("dumped-lock", ttl_s=1000):
            dr("dump", file, "--prefix", "dumped-lock", "--exact")
    dr("delete", "dumped-lock-like", "--exact")
    assert "locks that were held" in dr("load", file, "--exact").err
    assert dr("get", "dumped-lock", "--exact").code == 3
    assert dr("get", "dumped-lock-like", "--exact").out.decode() == session


def test_exact_rows_at_the_end_of_a_long_dump_stop_the_load_before_any_write(
    dr: Command, carts: Threaded
) -> None:
    row = b'{"key": "joined-%d", "value": "v", "sibling": 0, "siblings": 1, "wall_ms": 1}\n'
    exact = b'{"key": "joined-0", "value": "5", "version": 1, "expiry_ms": 0}\n'
    done = dr("load", "-", stdin=b"".join(row % n for n in range(5000)) + exact)
    assert done.code == 2 and dr("get", "joined-0").code == 3


@pytest.mark.parametrize("kind", [(), ("--exact",)])
def test_whole_pairs_replace_other_values_only_if_asked(
    dr: Command, carts: Threaded, tmp_path: Path, kind: tuple[str, ...]
) -> None:
    key = f"pair{len(kind)}"
    (file := tmp_path / "pairs.ndjson").write_text(json.dumps({"key": key, "value": "v"}))
    for options in ((), (), ("--value", "value")):
        assert dr("load", str(file), *kind, *options).code == 0
    done = dr("load", str(file), *kind)
    assert done.code == 2 and "would replace" in done.err
    assert dr("get", key, *kind).out == b"v"
    assert dr("load", str(file), *kind, "--key", "key").code == 0
