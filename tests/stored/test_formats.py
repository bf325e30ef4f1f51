"""Lists each commit that added or changed a stored format, with its sample and a test of it.

A new format needs a sample that its own code has written, a test that reads it, and a row here.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
LANGGRAPH = "../langgraph/test_format.py"
ROWS = "../add_ons/rows/test_row_datasets.py::test_rows_stored_by_an_earlier_release_are_read"
CSV = (
    "../cli/bulk/test_edited_dumps.py"
    "::test_stored_csv_loads_beside_older_rows_whose_apostrophes_are_data"
)
# commit: (format, sample, test). Paths are relative to this folder.
FORMATS = {
    "6de77249": ("directories, backups, dumps and contexts", "format1", "test_format1.py"),
    "0474d447": ("deltas in the log", "deltas", "test_deltas.py"),
    "69a06b0b": ("the file EARLIER", "held_back/data/n1", "test_format1.py"),
    "8ba153ae": ("that file on a new disk", "held_back/data/n2", "test_format1.py"),
    "4883f884": ("exact keys", "exact", "test_exact.py"),
    "00fbb137": ("punctual lifetimes", "punctual", "test_punctual.py"),
    "b2ce74e6": ("shared values", "shared", "test_shared.py"),
    "2dd46ba8": ("sets of first_seen", "first_seen/data", "test_first_seen.py"),
    "e38369cb": ("LangGraph, format 1", "langgraph/format1.json", LANGGRAPH),
    "640ec1cf": ("LangGraph, format 2", "langgraph/format2.json", LANGGRAPH),
    "eddadfae": ("LangGraph, format 3", "langgraph/format3.json", LANGGRAPH),
    "e8b2c0de": ("LangGraph, format 4", "langgraph/format4.json", LANGGRAPH),
    "7afddf97": ("cutoffs", "cutoff", "test_cutoff.py"),
    "b2d3b4d4": ("checksums of first_seen", "first_seen/sealed.json", "test_first_seen.py"),
    "4d6464a1": ("backups without exact keys", "no_exact", "test_no_exact.py"),
    "5d484eb8": ("MACHINE, and the key spread", "spread", "test_spread.py"),
    "2f68fdb2": ("follow_machines, and machines in a view", "spread", "test_spread.py"),
    "bcdbb100": ("the key deleting, and .CLUSTER.json.kept", "spread_deleting", "test_spread.py"),
    "de6ec87c": ("the objects codec", "objects/values", "test_objects.py"),
    "f1c7f2c1": ("rows and their column types", "rows", ROWS),
    "a8cb64f0": ("the key revision", "changed_settings", "test_changed_settings.py"),
    "0e2cea13": ("dated clocks, and BACKUPS", "early_removal", "test_early_removal.py"),
    "856e289e": ("SINCE (for BOOKMARKS, see 0e2cea13)", "quarantine", "test_quarantine.py"),
    "9d492e46": ("a new writer of backups", "backup_settings", "test_backup_settings.py"),
    "300d2e6a": ("clocks of shared values", "shared_clock/state.bin", "test_shared_clock.py"),
    "ad018a24": ("the key kept_machines and its siblings", "kept_machines", "test_spread.py"),
    "d2ac7759": (".CLUSTER.json.copy", "copies", "test_copies.py"),
    "f1acaa34": ("retired secrets in that copy", "retired", "test_copies.py"),
    "07a981b6": ("markers of puts with a context", "marked", "test_marked.py"),
    "fcbadb58": ("dated leases, and floors of versions", "dated", "test_dated.py"),
    "c1c86295": ("deletes of shared values", "shared_clock/deleted.bin", "test_shared_clock.py"),
    "9c593325": ("CSV dumps, version 2", "csv2", CSV),
    "69fdbc66": ("paths, collections and unset fields", "objects/patch", "test_objects.py"),
    "b1938593": ("exact keys with future ids", "wrong_clock", "test_wrong_clock.py"),
    "cff207a5": ("the longer id of a copied cluster", "copied", "test_copied.py"),
    "8b90f3bd": ("higher bounds in the same BACKUPS", "early_removal", "test_early_removal.py"),
    "beb49717": ("settings in a manifest", "backup_settings/MANIFEST", "test_backup_settings.py"),
    "a2d2e093": ("the keys spreading and first_machine", "spreading", "test_spreading.py"),
    "4e824e7a": ("Redis databases", "databases", "test_databases.py"),
    "cb5a484a": ("partial backups", "partial", "test_partial.py"),
    "6cd7d122": ("leases on directories", "leased", "test_leased.py"),
    "9a6de801": ("the key founding, and .CLUSTER.json.stopped", "founding", "test_founding.py"),
    "63b95036": ("markers of resends and reads", "read_marks", "test_read_marks.py"),
    "621b8b29": ("odd dates in markers of resent puts", "resent_marks", "test_read_marks.py"),
    "6dd4fb5d": ("tensors", "objects/tensors", "test_objects.py"),
    "b8aa1a7e": ("pickles of our objects", "pickles/objects.json.xz", "test_pickles.py"),
    "532e5e6c": ("the mark of bytecode", "pickles/marked.json.xz", "test_bytecode.py"),
    "51482030": ("the revision in a manifest", "revision", "test_revision.py"),
    "53aa9e1a": ("dumps of both kinds of keys", "both_kinds", "../cli/bulk/test_both_kinds.py"),
    "6ba29b6f": (
        "objects in dumps, a table's codec",
        "object_dumps",
        "../cli/bulk/test_object_dumps.py",
    ),
    "6d366d5a": ("the date of a snapshot", "dated_snapshot", "test_dated_snapshot.py"),
    "6ca47d57": ("the key redis_consistency", "redis_consistency", "test_redis_consistency.py"),
    "cd019394": ("CLUSTER.json of format 3", "cluster_format3", "test_redis_consistency.py"),
    "9e58fb70": (
        "erased items of shared values",
        "shared_clock/erased.bin",
        "test_shared_clock.py",
    ),
    "be436481": ("the metadata of a state_dict", "objects/state_dict", "test_objects.py"),
    "e8d23935": ("a shared dict's default", "shared_clock/default.bin", "test_shared_clock.py"),
}
# Runs each file's tests until they have opened its samples, and prints the samples that are left.
RECORDER = """
import json, os, sys, pytest

class Recorder:
    file = ""

    def pytest_collectstart(self, collector):
        self.file = str(collector.path)

    def pytest_runtest_setup(self, item):
        self.file = str(item.path)
        if not any(file == self.file for file, _ in unread):
            pytest.skip("the samples have been read")

def record(event, arguments):
    if event == "open" and isinstance(arguments[0], str) and "stored" in arguments[0]:
        path = os.path.abspath(arguments[0]) + "/"
        for file, sample in list(unread):
            if file == recorder.file and path.startswith(sample + "/"):
                unread.discard((file, sample))

recorder, unread = Recorder(), set(map(tuple, json.loads(sys.argv[1])))
sys.addaudithook(record)
code = pytest.main(["-q", "--in-memory", "-p", "no:cacheprovider", *sys.argv[2:]], [recorder])
print(json.dumps(sorted(unread)))
sys.exit(code)
"""


def test_every_format_has_a_sample_and_every_sample_a_format():
    samples = [Path(sample) for _, sample, _ in FORMATS.values()]
    assert [one for one in samples if not (HERE / one).exists()] == []
    folders = {one.name for one in HERE.iterdir() if one.is_dir()} - {"__pycache__"}
    assert folders == {one.parts[0] for one in samples}


@pytest.mark.extended
def test_every_sample_is_read_by_its_test():
    rows = [(os.path.abspath(HERE / test), HERE / sample) for _, sample, test in FORMATS.values()]
    wanted = [(test.partition("::")[0], str(sample)) for test, sample in rows]
    tests = sorted({test for test, _ in rows})
    command = [sys.executable, "-c", RECORDER, json.dumps(wanted), *tests]
    done = subprocess.run(command, cwd=HERE.parents[1], capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stdout
    assert json.loads(done.stdout.splitlines()[-1]) == []
