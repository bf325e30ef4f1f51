"""Deliberate bugs in the C rules for exact keys, and a build that can switch each of them on.

A mutant replaces one expression. If its text is not unique, the expression stands in backticks
within its context. Checks that guard memory are made stricter, so that no mutant crashes the tests.
"""

import importlib.util
import os
import shlex
import subprocess
import sys
import sysconfig
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from dynamo_ray.native import sources

NATIVE = Path(sources.__file__).parent
Mutant = tuple[str, str, str]  # file, old text, new text
# By file: an expression, and its replacements.
CHANGES: dict[str, list[tuple[str, ...]]] = {
    "content.c": [
        ("bytes.size < CONTENT_HEAD", "bytes.size <= CONTENT_HEAD"),
        ("(head[0] & ~CONTENT_NO_MARGIN) == CONTENT_HAS_VALUE", "head[0]", "head[0] == 1"),
        ("bytes.size < end", "bytes.size <= end"),
        ("`head[0]` || bytes.size", "0"),
        ("bytes.size != end", "bytes.size < end"),
        ("head[0] & CONTENT_NO_MARGIN", "0", "1"),
        ("head[0] = `value.ptr`", "value.size ? value.ptr : NULL"),
        ("content->version + 1", "content->version"),
        (".forgotten = `content->forgotten`", "NO_ID"),
        ("content.has_no_margin", "0", "1"),
        ("content.value.ptr != NULL", "1"),
        ("(double)age_ms > end_ms", "0", "age_ms >= end_ms", "age_ms > end_ms + 1"),
        ("ID_CLIENT_SIZE", "ID_CLIENT_SIZE - 1", "ID_CLIENT_SIZE + 3"),
        ("done.ptr + end - CONTENT_ENTRY", "done.ptr + done.size - end"),
        ("Py_MIN(`read_u64(entry)`", "0"),
        ("compare_ids(content->done.ptr + at, id) == 0", "0"),
        ("compare_ids(id, content->forgotten) <= `0`", "-1"),
        ("compare_ids(id, content->forgotten) <= 0", "!compare_ids(id, content->forgotten)"),
        ("`read_u64(id)` < settled_ms", "read_u64(id) - 1", "read_u64(id) + 1"),
        ("Py_MIN(`began_ms`", "UINT64_MAX"),
        ("Py_MAX(write->settled_ms, stored_ms)", "write->settled_ms", "stored_ms"),
        ("Py_MIN(before_ms, UINT32_MAX)", "before_ms"),
        ("(uint64_t)sum", "0"),
        ("(one > other) - (one < other)", "0"),
        ("content->done.size <= CONTENT_ENTRY", "0", "content->done.size <= 2 * CONTENT_ENTRY"),
        ("`times[count]` >= settled_ms", "times[count] + 1"),
        ("(count - 1) / 2", "count / 2", "0"),
        ("Py_MIN(agreed_ms, ID_RETENTION_MS)", "ID_RETENTION_MS"),
        ("compare_ids(written->forgotten, content->forgotten) > 0", "0", "1"),
        ("read_u64(open[i]) < oldest_ms", "0", "read_u64(open[i]) <= oldest_ms"),
        ("condition >= 0", "condition > 0"),
        ("held.ptr != NULL ? content->version : 0", "content->version", "condition"),
        ("return `held.ptr != NULL`;", "1", "held.size"),
        ("held.size <= 1", "held.size < 1", "held.size <= 2"),
        ("held.size < `EXACT_MAX_DIGITS`", "EXACT_MAX_DIGITS - 1", "EXACT_MAX_DIGITS + 1"),
        ("held.ptr[0] == '-'", "0", "1"),
        ("held.ptr == NULL", "1"),
        ("content->done.size == 0", "0"),
        ("|| `is_unchanged`", "0", "1"),
        ("text.ptr[0] == '-'", "0"),
        ("text.size == sign", "0", "text.size == 0"),
        ("text.size - sign", "text.size", "text.size - sign - 1"),
        ("text.ptr[at] < `'0'`", "'0' - 1", "'1'"),
        ("'9'", "'9' + 1", "'8'"),
        (
            "__builtin_add_overflow(totals[sign], number, &totals[sign])",
            "totals[sign] += number, 0",
        ),
        ("`held.ptr != NULL` && !add", "1", "held.size"),
        ("given.size", "given.ptr != NULL"),
        ("__builtin_sub_overflow(totals[0], totals[1], sum)", "*sum = totals[0] - totals[1], 0"),
        ("*sum != INT64_MIN", "1"),
        ("sizeof written->done", "sizeof written->done - CONTENT_ENTRY"),
        ("is_conditional = `write->has_condition`", "0"),
        ("write->kind != EXACT_RESTORE", "1"),
        ("`has_history` && (", "0", "1"),
        ("`before->version` >= (uint64_t)saved", "before->version - 1"),
        ("!is_below_floor", "0"),
        ("write->floor > before->version", "0"),
        ("!after->has_no_margin", "0", "1"),
        ("(uint64_t)saved + VERSION_GAP", "(uint64_t)saved"),
        ("before->value.ptr == NULL", "0", "before->value.size == 0"),
        ("switch (`write->kind`)", "write->kind == EXACT_RESTORE ? EXACT_PUT : write->kind"),
        ("write->kind == EXACT_ADD", "0", "1"),
        ("? `before->value.ptr != NULL`", "0", "1"),
        ("write->ttl_ms == KEEP_TTL", "0"),
        ("`after->value.ptr != NULL` && keeps_ttl", "1"),
        ("before->since", "write->id.ptr"),
        ("before->has_no_margin", "0"),
        ("`after->value.ptr != NULL` && write", "1"),
        ("&& `write->ttl_ms`", "1"),
        ("write->kind == EXACT_SET", "0", "1"),
        ("write->kind == EXACT_EXPIRE", "0", "write->kind >= EXACT_EXPIRE"),
    ],
    "acceptor.h": [
        ("object == Py_None", "0", "1"),
        ("(a.size > b.size) - (a.size < b.size)", "0"),
        (
            "ballot.size == ids.size + BALLOT_TAIL_SIZE",
            "ballot.size >= ids.size + BALLOT_TAIL_SIZE",
        ),
        ("memcmp(ballot.ptr, ids.ptr, ids.size) == 0", "1"),
        ("state->accepted.size", "0", "1"),
    ],
    "acceptor.c": [
        ("!PyList_Check(column)", "1"),
        ("!PyTuple_Check(column)", "1"),
        ("PySequence_Fast_GET_SIZE(column) != count", "PySequence_Fast_GET_SIZE(column) > count"),
        ("rest->size < 2", "rest->size <= 2"),
        ("rest->size - 2 < read_u16(rest->ptr)", "rest->size - 2 <= read_u16(rest->ptr)"),
        ("PROMISED), `&state->promised`", "&id"),
        (".version = `version`", "0"),
        (".forgotten = `id.ptr`", "NO_ID"),
        ("PyBytes_GET_SIZE(key) == 0", "0"),
        ("PyDict_Contains(acceptor->voting, partition) != 1", "0"),
        ("PySet_Contains(acceptor->closed, partition) != 0", "0"),
        ("compare_ballots(state->promised, least) < 0", "0", "least.size"),
        ("timer->is_estimate", "0"),
        ("absent->place.partition == place.partition", "1"),
        ("timer->seen_ms <= now_ms", "1", "timer->seen_ms < now_ms"),
    ],
    "propose.c": [
        ("!overflow", "1"),
        ("*number <= INT64_MAX", "1"),
        ("OPERATION_ID_SIZE", "OPERATION_ID_SIZE + 1"),
        ("EXACT_GET ? `0`", "write->id.size"),
        ("before.version == held.version", "0", "1"),
        ("version = `is_get`", "0"),
        ("return `wall_ms` &&", "1"),
        ("MAX_AHEAD_MS", "MAX_AHEAD_MS - 1", "MAX_AHEAD_MS + 1"),
        ("kind == EXACT_PUT", "0"),
        ("kind == EXACT_SET", "0"),
        ("kind == EXACT_DELETE", "0"),
        ("!overwrites", "0"),
        ("|| `write->has_condition`", "0"),
        ("write->ttl_ms == KEEP_TTL", "0"),
        ("compare_ballots(previous, own->accepted) != 0", "0", "1"),
        ("!has_acceptor_ids(ballot, own->acceptor_ids)", "0"),
        ("own->promised) > `0`", "-1"),
        ("compare_ballots(slice_of(ballot), own->reserved) <= 0", "1"),
        ("own->reserved) <= `0`", "-1"),
        ("PyDict_Contains(acceptor->pending, own->partition)", "0"),
        ("new_register(ids, `tail`", "proposer->following"),
        ("PyDict_Contains(acceptor->pending, own->key)", "0"),
        ("PyDict_SetItem(acceptor->changed, own->key, own->partition)", "0"),
        ("PyObject_SetItem(own->map, own->key, promised)", "0"),
        ("compare_ids(after->since, before->since) == 0", "0", "1"),
        ("after->ttl_ms > passed_ms", "after->ttl_ms >= passed_ms"),
        ("after->ttl_ms > 0", "0", "1"),
        ("PySequence_Contains(proposer->in_rounds, place) != 0", "0"),
        ("PySequence_Contains(proposer->in_bulk, place) != 0", "0"),
        ("own->accepted.size", "0", "1"),
        ("&& `!decode_content(own->content, &held)`", "decode_content(own->content, &held), 0"),
        ("held.ttl_ms", "0", "1"),
        ("after->version < held.version", "0"),
        ("write.kind == EXACT_ADD", "0", "1"),
        ("proposer->conditional.size == 0", "0"),
        ("before.ttl_ms", "0", "held.ttl_ms"),
        ("latest_ballot(own)", "base", "own->accepted"),
        ("read_u64(after->forgotten)", "0"),
        ("read_u64(write.id.ptr)", "0"),
        ("PyObject_DelItem(proposer->prepared, place)", "0"),
        ("self.bytes_left >= 0", "1", "self.bytes_left > 0"),
    ],
    "vote.c": [
        ("ballot.size > 0", "1"),
        ("read_u64(ballot.ptr + ballot.size - NODE_ID_SIZE) != 0", "0", "1"),
        ("base.ptr == NULL", "0", "base.size == 0"),
        ("compare_ballots(ballot, own->promised) >= 0", "1"),
        ("own->promised) >= `0`", "1"),
        ("compare_ballots(ballot, own->promised) <= 0", "!compare_ballots(ballot, own->promised)"),
        ("own->promised) <= `0`", "-1"),
        ("compare_ballots(latest_ballot(own), base) > 0", "0"),
        ("latest_ballot(own)", "own->accepted"),
        ("base) > `0`", "-1"),
        ("own->accepted.size", "0"),
        ("compare_ballots(base, own->watermark_promised) >= 0", "1", "0"),
        ("own->watermark.version", "0", "own->watermark.version + 1"),
        ("content->version", "content->version + 1"),
        ("own->watermark.forgotten", "NO_ID"),
        ("forgotten) >= `0`", "1"),
        ("has_acceptor_ids(ballot, own.acceptor_ids)", "ballot.size == own.reserved.size"),
        ("BALLOT_TAIL_SIZE) < `0`", "1"),
        (
            "acceptor_ids, `following`",
            "(Slice){ballot.ptr + own.acceptor_ids.size, following.size}",
        ),
        ("content->value.ptr == NULL", "0"),
        ("content->ttl_ms == 0", "0"),
        ("stop_ttl(timers, place)", "(void)0"),
        ("ttl_timer(timers, place, content->since) != NULL", "0"),
        ("now_ms, `false`", "true"),
        ("following.size != BALLOT_TAIL_SIZE", "following.size < BALLOT_TAIL_SIZE"),
    ],
}
# Those that the cases of garbage_cases.py catch.
GARBAGE_CHANGES: dict[str, list[tuple[str, ...]]] = {
    "acceptor.c": [("Py_NewRef(`own->stored`)", "Py_None")],
    "content.h": [("done.ptr + done.size - CONTENT_ENTRY", "done.ptr")],
    "propose.c": [
        ("!acceptor->is_torn", "1"),
        ("held.value.ptr == NULL", "0"),
        ("tombstone.value.ptr", "0"),
        ("encode_content(`&tombstone`)", "&held"),
        ("to_bytes(`own->accepted`)", "own->promised"),
        ("last_write_ms(&tombstone)", "0"),
    ],
    "garbage.c": [
        ("written_ms > MAX_MS", "0"),
        ("held->ttl_ms > MAX_MS", "0"),
        ("written_ms + `1`", "0", "2"),
        ("rank * self->turn_ms", "0"),
        ("held->has_no_margin", "0", "1"),
        ("end_ms + `1`", "0", "2"),
        ("SHORT_CONTENT_SIZE", "SHORT_CONTENT_SIZE - 1", "SHORT_CONTENT_SIZE + 1"),
        ("rank > 0", "0", "1"),
        ("self->is_busy", "0"),
        ("wait_ms < old_ms", "1"),
        ("old_ms <= wait_ms + self->turn_ms", "1", "old_ms < wait_ms + self->turn_ms"),
        ("!has_value", "0", "1"),
        ("|| `held.ttl_ms == 0`", "0"),
        ("stored.size == 0", "0"),
        ("(`has_value` && held", "1"),
        ("-self->turn_ms", "0"),
        ("unschedule_key(self->acceptor.timers, place)", "(void)0"),
        ("Py_MAX(found.wait_ms, 0)", "found.wait_ms"),
        ("place.partition * BUCKET_MS", "0"),
        ("shift_ms < 0", "0", "1"),
        ("left_ms > 0", "left_ms >= 0", "left_ms > 1"),
        ("compare_ids(content->done.ptr + at, id) > 0", "0", "1"),
        ("|| `held.value.ptr != NULL`", "0", "held.value.size"),
        ("compare_ballots(own->accepted, slice_of(ballot)) != 0", "0"),
        ("compare_ballots(promised, mark->promised) > 0", "0", "1"),
        ("mark->promised = `promised`", "own->accepted"),
        ("compare_ids(id, mark->id) > 0", "0", "1"),
        ("Py_MAX(mark->version, held.version)", "0", "held.version"),
        ("own.partition != mark.partition", "0"),
    ],
    "timers.c": [
        ("memcmp(found->timer->since, since, SINCE_SIZE) == 0", "1"),
        ("`timer->has_ttl` || timer->link", "0", "1"),
        ("has_ttl = `false`", "true"),
        ("= `is_estimate`", "false"),
        ("due_ms % BUCKET_MS > 0", "0", "1"),
        ("number & -width", "number"),
        ("now_ms % BUCKET_MS < 0", "0"),
        ("PyDict_GET_SIZE(due) < most", "1"),
        ("else if (`timer->has_ttl`)", "1"),
    ],
}
MUTANTS, GARBAGE_MUTANTS = (
    [(file, old, new) for file, rows in changes.items() for old, *news in rows for new in news]
    for changes in (CHANGES, GARBAGE_CHANGES)
)
MODULE = """
#include "exact/registers.h"
#include "functions.h"

long mutant = -1;
static PyObject *switch_to(PyObject *module, PyObject *number) {
    mutant = PyLong_AsLong(number);
    Py_RETURN_NONE;
}

/* These two replace registers.c, which needs the whole table. */
PyObject *stored_register(PyObject *map, PyObject *key) {
    return PyObject_CallMethod(map, "get", "O", key);
}
void prefetch_registers(PyObject *maps, const Timers *timers, PyObject *partitions, PyObject *keys,
                        Py_ssize_t row) {}

/* These replace slabs.c, so that the real library can free this one's timers. */
void *slab_alloc(size_t size) { return PyMem_Malloc(size); }
void slab_free(void *item) { PyMem_Free(item); }
size_t slab_item_size(size_t size) { return (size + 7) / 8 * 8; }
void *slab_move(void *item, long long *budget) { return item; }

static PyMethodDef functions[] = {{"propose", propose, METH_VARARGS},
                                  {"accept_all", accept_all, METH_VARARGS},
                                  {"propose_tombstones", propose_tombstones, METH_VARARGS},
                                  {"find_garbage", find_garbage, METH_VARARGS},
                                  {"all_removable", all_removable, METH_VARARGS},
                                  {"switch_to", switch_to, METH_O},
                                  {NULL}};
static PyModuleDef module = {PyModuleDef_HEAD_INIT, "rules", .m_methods = functions};
PyMODINIT_FUNC PyInit_rules(void) {
    PyObject *rules = PyModule_Create(&module);
    return add_timers(rules) ? NULL : rules;
}
"""


def mutated(file: str, mutants: Sequence[Mutant], folder: Path = NATIVE / "exact") -> str:
    """Return a file's text, in which the C variable `mutant` selects an entry of `mutants`."""
    text = (folder / file).read_text()
    insertions = []
    for number, (its_file, old, new) in enumerate(mutants):
        if its_file == file:
            before, expression, after = old.split("`") if "`" in old else ("", old, "")
            assert text.count(before + expression + after) == 1, f"{file} must have one {old}"
            start = text.index(before + expression + after) + len(before)
            end = start + len(expression)
            insertions += [(start, -end, f"(mutant == {number} ? ({new}) : ("), (end, 0, "))")]
    for at, _, inserted in sorted(insertions, reverse=True):  # inner expressions first
        text = text[:at] + inserted + text[at:]
    return text


def build_rules(folder: Path, mutants: Sequence[Mutant] = ()) -> Any:
    """Compile and import only the rules. The module's `switch_to(index)` activates a mutant."""
    (folder / "exact").mkdir()
    files = sorted({*CHANGES, *GARBAGE_CHANGES})
    for file in files:
        (folder / "exact" / file).write_text("extern long mutant;\n" + mutated(file, mutants))
    units = ["rules.c", *(f"exact/{file}" for file in files if file.endswith(".c"))]
    (folder / "formats.h").write_text(sources.formats_header())
    (folder / "rules.c").write_text(MODULE)
    flags = ["-O0", "-DNDEBUG", "-shared", "-fPIC", "-fvisibility=hidden"]
    flags += ["-undefined", "dynamic_lookup"] if sys.platform == "darwin" else []
    flags += [f"-I{one}" for one in (folder, NATIVE, sysconfig.get_path("include"))]
    compiler = shlex.split(os.environ.get("CC", "cc"))
    subprocess.run([*compiler, *flags, *units, "-o", "rules.so"], cwd=folder, check=True)
    spec = importlib.util.spec_from_file_location("rules", folder / "rules.so")
    assert spec is not None
    return importlib.util.module_from_spec(spec)
