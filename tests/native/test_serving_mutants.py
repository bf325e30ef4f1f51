"""Mutation tests of the C code that receives, logs and answers the requests of exact keys.

Each mutant (see bulk_mutants.py) breaks one rule, and is listed under the test that must then fail.
These tests must not depend on real time: a stalled machine could then fail them, or hide a mutant.
"""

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
PARSER, REQUESTS = "coordinator/parser.c", "coordinator/requests.c"
TO_NODES, SENDER, INLINE = "coordinator/messages.c", "client/sender.c", "node/inline.c"
HEADS, RECORDS = "table/register_heads.c", "log/records.c"
VOTES = "test_inline_votes.py::test_"
REFUSED = VOTES + "misrouted_expired_or_invalid_paxos_request_is_refused_and_stores_nothing"
ROLLED_BACK = VOTES + "paxos_accept_is_refused_and_rolled_back_if_the_log_write_fails"
ROUTING, SENDING = "test_exact_write_routing.py::test_", "test_exact_sender.py::test_"
INVALID = ROUTING + "invalid_linearizable_write_is_refused_before_it_reaches_a_replica"
CAUGHT_BY: dict[str, list[Mutant]] = {
    VOTES + "acceptor_replies_to_each_write_only_after_that_write_is_fsynced[in virtual time-C]": [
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
    ROLLED_BACK + "[in virtual time-short-C]": [(VOTE_LOG, "!is_written", "0")],
    VOTES + "sync_thread_reports_short_writes_and_failed_fsyncs": [
        (THREAD, "fdatasync(self->file)", "0"),
        (
            THREAD,
            "write(self->file, frame.ptr, frame.size) == (ssize_t)frame.size",
            "write(self->file, frame.ptr, frame.size) > 0",
        ),
    ],
    VOTES + "failed_background_fsync_ends_the_process_without_acknowledging_the_paxos_accept": [
        (VOTE_LOG, "|| `sync_error`", "0"),
    ],
    VOTES + "paxos_in_c_sends_and_logs_the_same_bytes_as_in_python": [
        (VOTE_LOG, "+= `log->writing_bytes`", "0"),
        (VOTE_LOG, "log->position++", "0"),
        (EFFECTS, "PyLong_AsSize_t(exact->owner.peer_timeout_ms)", "3600000"),
        (INLINE, "== 0) return rc < 0 ? -1 : `(Py_ssize_t)handled`", "0"),
    ],
    VOTES + "paxos_vote_queued_during_log_rotation_is_written_to_the_new_log_file[full segment]": [
        (VOTE_LOG, "log->size >= log->max_size", "0"),
    ],
    REFUSED + "[OTHER_EPOCH]": [(MESSAGES, "!are_equal(slice_of(own), epoch)", "0")],
    REFUSED + "[NOT_READY]": [
        (MESSAGES, "own == NULL || !are_equal(slice_of(own), epoch)", "0"),
    ],
    REFUSED + "[EXPIRED]": [(MESSAGES, "expires_ms < now_ms", "0")],
    REFUSED + "[BAD_REQUEST]": [(MESSAGES, "PyList_GET_SIZE(fields) == expected", "1")],
    VOTES + "refused_paxos_accept_does_not_count_toward_the_majority": [
        (MESSAGES, "refusals || reader->failed || remaining(reader)", "0"),
    ],
    VOTES + "watcher_of_a_key_is_notified_as_soon_as_the_node_accepts_a_write": [
        (EFFECTS, "PyDict_GET_SIZE(owner->touched)", "0"),
    ],
    "test_stored_registers.py::"
    "test_registers_are_stored_logged_and_rolled_back_alike_in_c_and_python[0-new_map]": [
        (REGISTERS, "remove_block((Table *)map, hash_key_object(key))", "NULL"),
        (REGISTERS, "PyBytes_GET_SIZE(state)", "0"),
        (REGISTERS, "PyDict_SetItem(pending, PyBytes_Size(key) ? key : partition, position)", "0"),
        (REGISTERS, "PyBytes_Size(key)", "0"),
        (REGISTERS, "PyBytes_Size(key)", "1"),
        (REGISTERS, "PyDict_SetItem(changed, key, partition)", "0"),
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
    ROUTING + "coordinator_forwards_linearizable_writes_alike_in_c_and_python[0.2]": [
        (COORDINATOR, "!has_failures && !reader.failed && reader.ptr == reader.end", "1"),
        (COORDINATOR, "results[`rows[i]`].version", "i"),
        (COORDINATOR, "put_uint(out, `result_at(req, i).outcome`", "OUTCOME_DONE"),
        (COORDINATOR, "Py_MAX(req->exact.clock, clock)", "0"),
    ],
    ROUTING + "coordinator_forwards_linearizable_writes_alike_in_c_and_python[0]": [
        (PARSER, "(size_t)1 << (tag - 0xD0)", "1"),
        (PARSER, "rows[i].ttl_ms = `read_uint(reader)`", "(uint32_t)read_uint(reader)"),
        (REQUESTS, "req->quorum = `1`", "quorum"),
        (REQUESTS, "request->settled_ms", "request->settled_ms + 1"),
        (TO_NODES, "Py_MIN(`coord->exact_margin_s`", "0"),
        (TO_NODES, "put_uint(out, kinds[`group->rows[i]`])", "i"),
        (TO_NODES, "append_bytes(out, row_at(group, `i`)->context)", "0"),
        (TO_NODES, "row_at(group, `i`)->put_id.ptr", "0"),
        (TO_NODES, "put_uint(out, row_at(group, `i`)->ttl_ms)", "0"),
        (TO_NODES, "`false`); /* no other copy", "true"),
    ],
    ROUTING + "coordinator_forwards_linearizable_writes_alike_in_c_and_python[0.05]": [
        (TO_NODES, "`is_exact_write(req)` ? OPERATE", "0"),
    ],
    INVALID + "[kind]": [
        (PARSER, "read_exact_writes(&reader, request, `false`)", "true"),
        (PARSER, "`allows_redis` && has_value", "1"),
        (PARSER, "`allows_redis` && !has_value", "1"),
        (PARSER, "EXACT_RESTORE: return `has_value`", "1"),
        (PARSER, "is_version(row->context)", "1"),
        (PARSER, "read_uint(&reader) > 0", "(read_uint(&reader), 1)"),
        (PARSER, "default: return `false`", "true"),
        (PARSER, "request->kinds.ptr[`i`]", "0"),
        (PARSER, "`!reader->failed` && i < count; i++)", "1"),
    ],
    INVALID + "[value]": [
        (PARSER, "EXACT_PUT: return `has_value`", "1"),
        (PARSER, "EXACT_DELETE: return `!has_value`", "1"),
        (PARSER, "EXACT_RENEW: return `!has_value`", "1"),
    ],
    INVALID + "[amount]": [
        (PARSER, "text.ptr[0] == '-'", "text.ptr[0] < '0'"),
        (PARSER, "'0'", "'0' - 1"),
        (PARSER, "'9'", "'9' + 1"),
        (PARSER, "text.size > sign", "text.size > 0"),
        (PARSER, "EXACT_MAX_DIGITS", "EXACT_MAX_DIGITS + 1"),
    ],
    INVALID + "[TTL]": [
        (PARSER, "row->ttl_ms > KEEP_TTL", "0"),
        (PARSER, "row->ttl_ms != 0", "1"),
        (PARSER, "row->ttl_ms != KEEP_TTL", "1"),
    ],
    INVALID + "[condition]": [
        (PARSER, "`allows_redis` && tag >= 0xE0", "1"),
        (PARSER, "`allows_redis` && tag >= 0xD0", "1"),
        (PARSER, "else if (read_uint(reader) > `INT64_MAX`", "UINT64_MAX"),
    ],
    INVALID + "[id]": [
        (PARSER, "`row->put_id.size != PUT_ID_SIZE` || row->ttl_ms", "0"),
        (PARSER, "request->settled_ms > INT64_MAX", "0"),
    ],
    ROUTING + "request_with_a_corrupt_msgpack_array_header_reaches_no_replica": [
        (PARSER, "!= count) reader->failed = `true`;\n}", "false"),
        (PARSER, "fields == 0", "0"),
    ],
    ROUTING + "fast_path_is_skipped_for_retries_and_oversized_values_and_quorum_loss": [
        (PARSER, "if (`read_bool(reader)`", "read_bool(reader) && 0"),
        (PARSER, "`!reader.failed` && within_limits", "1"),
        (PARSER, "!reader.failed && `within_limits(request, limits)`", "1"),
        (REQUESTS, "coord->exact_quorum", "1"),
    ],
    SENDING + "linearizable_write_is_encoded_identically_in_c_and_python": [
        (SENDER, "`put_bytes(out, NULL, 0)`;\n    else put_uint", "put_uint(out, 0)"),
        (SENDER, "PyLong_AsUnsignedLongLongMask(item)", "(uint32_t)PyLong_AsLong(item)"),
        (SENDER, "PyTuple_GET_ITEM(row, ROW_CONDITION)", "Py_None"),
        (SENDER, "(row, `ROW_TTL`)", "ROW_SETTLED"),
        (SENDER, "(row, `ROW_SETTLED`)", "ROW_TTL"),
        (SENDER, "ROW_SETTLED)));\n    put_bool(out, `false`)", "true"),
    ],
    SENDING + "c_extension_leaves_retried_oversized_or_invalid_writes_to_python": [
        (SENDER, "PyObject_IsTrue(PyTuple_GET_ITEM(request, i))", "0"),
        *((SENDER, f"is_short_bytes(items[ROW_{one}])", "1") for one in ("KEY", "VALUE")),
        *(
            (SENDER, f"is_uint(items[ROW_{one}])", "1")
            for one in ("KIND", "CONDITION", "TTL", "SETTLED")
        ),
        (SENDER, "PyBytes_GET_SIZE(items[ROW_ID]) == PUT_ID_SIZE", "1"),
        (SENDER, "`is_exact` && is_exact_write_row", "1"),
        (SENDER, "`is_exact` ? 0 : PyTuple_GET_SIZE(row) == 2", "0"),
    ],
    SENDING + "c_extension_leaves_replies_with_a_failure_or_a_future_timestamp_to_python": [
        (SENDER, "`clock_ms` > read_u64", "clock_ms ? clock_ms - 1 : 0"),
        (SENDER, "read_array(reader) != 0 || reader->failed || reader->ptr != reader->end", "0"),
        (SENDER, "kind == EXACT_DONE", "1"),
    ],
    VOTES + "reply_that_looks_like_a_write_request_is_not_executed[Accept]": [
        (INLINE, "kind == ACCEPTED", "kind == ACCEPTED || kind == ACCEPT"),
    ],
    VOTES + "reply_that_looks_like_a_write_request_is_not_executed[Mint]": [
        (INLINE, "`conn->index < 0` ? handle_request", "1"),
    ],
    VOTES + "put_and_paxos_accepts_that_arrive_in_one_socket_read_are_each_logged_once": [
        (INLINE, "`counts[0]` + counts[1]", "0"),
        (INLINE, "? `log_batch(node)`", "1"),
        (INLINE, "return_owner(&node->bulk)", "true"),
    ],
    "test_packed_registers.py::"
    "test_paxos_state_round_trips_through_the_c_table_even_if_corrupt_or_truncated"
    "[three stored ids]": [
        (HEADS, "xor_repeats(plain, head.size)", "(void)0"),
        (HEADS, "xor_repeats(head, size)", "(void)0"),
        (HEADS, "load_word(to) ^ load_word(from)", "load_word(to) & ~load_word(from)"),
        (HEADS, "*to++ ^= *from++", "*to++ &= ~*from++"),
        (HEADS, "first + CONTENT_ENTRY", "first"),
        (HEADS, "(*out = word[i]) != 0", "(*out = word[i]) % 255 != 0"),
        (HEADS, "load_word(plain + at) == 0", "at > 2 * GROUP && plain[at] == 0"),
        (HEADS, "memset(head, 0, size)", "memset(head, 0, size), head[size - 1] = size > 99, head"),
    ],
    "test_log_frames.py::test_compiled_log_frames_equal_those_of_python": [
        (RECORDS, "body->dropped_rows ? (body->rows + `7`)", "8"),
        (RECORDS, "`body->state_bits`, state_bits_size(body)", "body->state_ends"),
        (RECORDS, "body->state_bits, `state_bits_size(body)`", "0"),
        (RECORDS, "rows, `body->dropped_rows`", "0"),
        (RECORDS, "content + body->state_bits, `0`", "1"),
        (RECORDS, "item_at(src->states, i).ptr != NULL", "1"),
        (RECORDS, "item_at(src->states, i).ptr != NULL", "item_at(src->states, i).size > 0"),
        (RECORDS, "body->state_bits + `i / 8`", "0"),
        (RECORDS, "++*nulls", "0"),
        (RECORDS, "size_of_column(src->keys, `NULL`)", "&dropped"),
    ],
}
PRELUDE = """
#define PY_SSIZE_T_CLEAN
#include <Python.h>
/* A CHECK would end the process before the test could show that it detects the mutant. */
#include "check.h"
#undef CHECK
#define CHECK(condition) ((void)0)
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
def test_each_bug_injected_into_the_c_code_that_serves_linearizable_keys_fails_a_test(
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
