"""Mutation tests of the C code that receives, logs and answers the requests of exact keys.

Each mutant (see bulk_mutants.py) breaks one rule, and is listed under the test that must then fail.
"""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from dynamo_ray.native import ENVIRONMENT, has_poller, sources
from tests.native.bulk_mutants import NATIVE, Mutant, mutated

MESSAGES, EFFECTS, VOTE_LOG = "exact/messages.c", "exact/effects.c", "exact/vote_log.c"
REGISTERS, THREAD, COORDINATOR = "exact/registers.c", "log/sync_thread.c", "coordinator/exact.c"
VOTES = "test_inline_votes.py::test_"
REFUSED = VOTES + "misrouted_expired_or_invalid_paxos_request_is_refused_and_stores_nothing"
CAUGHT_BY: dict[str, list[Mutant]] = {
    VOTES + "acceptor_replies_to_each_write_only_after_that_write_is_fsynced[C]": [
        (  # acknowledges a record that arrived during the fsync
            VOTE_LOG,
            "PyObject_GetAttr(`last`,",
            "PyList_GET_SIZE(exact->owner.unwritten) ? "
            "PyList_GET_ITEM(exact->owner.unwritten, 0) : last",
        ),
        (VOTE_LOG, "i < `PyList_GET_SIZE(records)`", "1"),
        (  # swaps the first two queued records
            EFFECTS,
            "PyList_Append(owner->unwritten, PyList_GET_ITEM(effects, i))",
            "PyList_Insert(owner->unwritten, PyList_GET_SIZE(owner->unwritten) == 1 ? 0 : INT_MAX,"
            " PyList_GET_ITEM(effects, i))",
        ),
    ],
    VOTES + "paxos_accept_is_refused_and_rolled_back_if_the_log_write_fails[short-C]": [
        (VOTE_LOG, "!is_written", "0"),
        (
            THREAD,
            "write(self->file, frame.ptr, frame.size) == (ssize_t)frame.size",
            "write(self->file, frame.ptr, frame.size) > 0",
        ),
    ],
    VOTES + "failed_fsync_is_fatal_and_recovery_suspects_data_loss[C]": [
        (VOTE_LOG, "|| `sync_error`", "0"),
        (THREAD, "fdatasync(self->file)", "0"),
    ],
    VOTES + "paxos_in_c_sends_and_logs_the_same_bytes_as_in_python": [
        (VOTE_LOG, "+= `log->writing_bytes`", "0"),
        (VOTE_LOG, "log->position++", "0"),
        (EFFECTS, "PyLong_AsSize_t(exact->owner.peer_timeout_ms)", "3600000"),
    ],
    VOTES + "paxos_vote_queued_during_log_rotation_is_written_to_the_new_log_file[full segment]": [
        (VOTE_LOG, "log->size >= log->max_size", "0"),
    ],
    REFUSED + "[OTHER_EPOCH]": [(MESSAGES, "!are_equal(slice_of(own), epoch)", "0")],
    REFUSED + "[NOT_READY]": [
        (MESSAGES, "own == NULL || !are_equal(slice_of(own), epoch)", "0"),
    ],
    REFUSED + "[EXPIRED]": [(MESSAGES, "expires_ms < now_ms", "0")],
    REFUSED + "[BAD_REQUEST]": [(MESSAGES, "&& `are_known(fields, is_operate)`", "1")],
    VOTES + "refused_paxos_accept_does_not_count_toward_the_majority": [
        (MESSAGES, "refusals || reader->failed || remaining(reader)", "0"),
    ],
    VOTES + "watcher_of_a_key_is_notified_as_soon_as_the_node_accepts_a_write": [
        (EFFECTS, "PyDict_GET_SIZE(owner->touched)", "0"),
    ],
    "test_swapped_registers.py::"
    "test_registers_are_stored_logged_and_rolled_back_alike_in_c_and_python[0]": [
        (REGISTERS, "PyDict_SetItem(pending, PyBytes_Size(key) ? key : partition, position)", "0"),
        (REGISTERS, "PyBytes_Size(key)", "0"),
        (REGISTERS, "PyBytes_Size(key)", "1"),
        (REGISTERS, "PyDict_SetItem(changed, key, partition)", "0"),
        (REGISTERS, "PyObject_DelItem(map, key)", "0"),
        (REGISTERS, "Py_NewRef(reg), `before`", "Py_NewRef(reg)"),
    ],
    "test_exact_fast_path.py::test_node_answers_linearizable_reads_alike_in_c_and_python": [
        ("node/exact.c", "lacks(exact->pending, to_bytes(row->key))", "1"),
        ("node/exact.c", "lacks(exact->pending, PyLong_FromUnsignedLong(row->partition))", "1"),
    ],
    "test_exact_fast_path.py::"
    "test_coordinator_answers_linearizable_reads_alike_in_c_and_python[0.2]": [
        (COORDINATOR, "!are_equal(read_replies[j], read_replies[i])", "0"),
        (COORDINATOR, "ages_ms[j] > age_ms", "j == i"),
        (COORDINATOR, "row->age_ms >= ttl_ms", "0"),
        (COORDINATOR, "equal >= quorum", "1"),
    ],
    "test_exact_write_routing.py::"
    "test_coordinator_forwards_linearizable_writes_alike_in_c_and_python[0.2]": [
        (COORDINATOR, "!has_failures && !reader.failed && reader.ptr == reader.end", "1"),
        (COORDINATOR, "results[`rows[i]`].version", "i"),
        (COORDINATOR, "put_uint(out, `result_at(req, i).outcome`", "OUTCOME_DONE"),
        (COORDINATOR, "Py_MAX(req->exact.clock, clock)", "0"),
    ],
}
PRELUDE = """
#define PY_SSIZE_T_CLEAN
#include <Python.h>
__attribute__((weak, visibility("default"))) long mutant = -1;
"""


def build_library(folder: Path, mutants: list[Mutant]) -> Path:
    """Compile the whole C library. Its variable `mutant` selects an entry of `mutants`."""
    units = []
    for file in (str(path.relative_to(NATIVE)) for path in NATIVE.rglob("*.c")):
        units.append(folder / file.replace("/", "-"))
        units[-1].write_text(mutated(file, mutants, NATIVE))
    (folder / "formats.h").write_text(sources.formats_header())
    (folder / "prelude.h").write_text(PRELUDE)
    command = [*shlex.split(os.environ.get("CC", "cc")), "-O0", "-DNDEBUG", "-fPIC"]
    command += ["-fvisibility=hidden", f"-DSOURCES={sources.checksum_of(NATIVE)}"]
    command += [f"-I{one}" for one in (folder, NATIVE, sysconfig.get_path("include"))]
    # Most of the time would go into parsing Python.h, so it is precompiled.
    subprocess.run([*command, "prelude.h", "-o", "prelude.h.gch"], cwd=folder, check=True)
    command += ["-include", "prelude.h", "-shared", "-o", "mutants.so"]
    subprocess.run([*command, *units], cwd=folder, check=True)
    return folder / "mutants.so"


@pytest.mark.extended
@pytest.mark.skipif(not has_poller(), reason="needs epoll and C code")
@pytest.mark.skipif(os.environ.get(ENVIRONMENT) == "sanitize", reason="builds its own library")
def test_each_bug_injected_into_the_c_code_that_serves_exact_keys_fails_a_test(
    tmp_path, pytestconfig
):
    mutants = [mutant for caught in CAUGHT_BY.values() for mutant in caught]
    runs = [
        (number, f"tests/native/{test}")
        for test, caught in CAUGHT_BY.items()
        for number in (-1, *map(mutants.index, caught))
    ]
    runner = [sys.executable, "-m", "tests.native.mutant_runner", build_library(tmp_path, mutants)]
    subprocess.run([*runner, json.dumps(runs)], cwd=pytestconfig.rootpath, check=True)
    outcomes = json.loads((tmp_path / "outcomes.json").read_text())
    wrong = [
        (test if number < 0 else mutants[number], outcome)
        for (number, test), outcome in zip(runs, outcomes, strict=True)
        if outcome != ("passed" if number < 0 else "failed")
    ]
    assert not wrong, "\n".join(map(str, wrong))
