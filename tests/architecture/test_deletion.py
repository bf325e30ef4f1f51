"""Checks that only a few known places delete files (rule deliberate-deletion)."""

import ast

import pytest

from tests.architecture.modules import Module, all_modules, dotted

pytestmark = pytest.mark.extended

DELETING = "dynamo_ray.cluster.deleting"
# These name `delete-cluster` and `delete_cluster`.
MAY_IMPORT_DELETING = {"cli/cluster/delete_cluster.py", "dynamo_ray/__init__.py"}
NAMES = {"rmtree", "unlink", "removedirs", "ftruncate", "truncate", "O_TRUNC"}
NAMES |= {"delete_dir", "delete_dir_contents", "delete_file"}
# Who may delete, and what: a folder or a module, or `module:function`. Paths are below dynamo_ray/.
ALLOWED = {
    "stored records, at the user's command": ["cluster/deleting.py"],
    "a node's own files, once a snapshot or its other owners have replaced them": [
        "storage/log.py",
        "storage/snapshot.py",
        "storage/quarantine.py",
    ],
    "the torn end of a node's own log": ["storage/recovery.py"],
    "a node's markers, temporary files and recent put ids": [
        "server/node/storage.py",
        "storage/checksummed.py",
        "storage/old_copies/verdicts.py",
        "storage/store.py",
    ],
    "what the callers of a disk ask for": ["storage/disk.py", "storage/locations.py"],
    "other programs' leftovers in an otherwise empty folder": ["storage/empty_folders.py"],
    "the settings of a cluster that this call has created and no node has used": [
        "cluster/directory.py:_withdraw"
    ],
    "the name of a disk without nodes": [
        "actors/disk_names.py:delete_name",
        "cluster/changing/spreading.py:_move",
    ],
    "leases, locks, profiles and marks": ["process/leases.py", "profiles/"],
    "Ray's temporary folder, and logs": [
        "actors/member_logs.py",
        "actors/ray_cluster/failed_starts.py:keep_logs",
        "actors/ray_cluster/local_ray.py:end",
        "cluster/finding/running.py:_remove_abandoned",
    ],
    "temporary files that it has created": [
        "cli/bulk/output_file.py",
        "cli/demo/demo.py:_environment",
        "cluster/finding/redirection.py",
        "native/build.py",
        "testing/isolation.py",
    ],
    "Ray's records, if the head cannot use them": ["cluster/kubernetes/head.py:_folder_for_gcs"],
    "the empty file that a pod's readiness probe looks for": [
        "cluster/kubernetes/head.py:main",
        "cluster/kubernetes/health.py:main",
    ],
    "a second copy of settings that it has just written": ["cluster/directory.py:write_stored"],
    "simulated files": ["sim/virtual/"],
    "no file, but the end of a line of text": ["cli/monitor/screen.py"],
}
PLACES = [place for places in ALLOWED.values() for place in places]


def deletes(node, module):
    match node:
        case ast.Attribute(attr="remove", value=owner):
            name = dotted(owner).lower()
            return name in ("os", "posix") or "disk" in name or module.layer == "storage"
        case ast.Attribute(attr=name):
            return name in NAMES
        case ast.ImportFrom(module="os" | "posix" | "shutil", names=names):
            return any(one.name in {"remove", *NAMES} for one in names)
        case ast.List(elts=[ast.Constant(value="rm"), *_]):
            return True
    return False


def deletions_in(module):
    """Return `module:function` for each top-level statement that can delete or cut a file."""
    path = module.path.removeprefix("dynamo_ray/")
    return {
        f"{path}:{getattr(top, 'name', '')}"
        for top in module.tree.body
        if any(deletes(node, module) for node in ast.walk(top))
    }


def is_at(deletion, place):
    return place in (deletion, deletion.partition(":")[0]) or (
        place.endswith("/") and deletion.startswith(place)
    )


@pytest.fixture(scope="module")
def deletions():
    return {one for module in all_modules() if module.is_product for one in deletions_in(module)}


def test_only_the_listed_places_delete_files(deletions):
    others = {one for one in deletions if not any(is_at(one, place) for place in PLACES)}
    assert not others, "set files aside instead, or list the place with its reason"


def test_every_listed_place_still_deletes_files(deletions):
    assert [place for place in PLACES if not any(is_at(one, place) for one in deletions)] == []


def test_only_delete_cluster_reaches_the_deletion_of_nodes():
    importers = {
        module.path
        for module in all_modules()
        if module.is_product
        and any(f"{name}.".startswith(f"{DELETING}.") for _, name in module.imports)
    }
    callers = {
        module.path
        for module in all_modules()
        if module.is_product
        for node in module.nodes(ast.Call)
        if dotted(node.func).split(".")[-1] == "delete_cluster"
    }
    assert importers | callers == MAY_IMPORT_DELETING


@pytest.mark.parametrize(
    "line",
    [
        "shutil.rmtree(node)",
        "do_on(machine, shutil.rmtree, node)",
        "from shutil import rmtree as tidy",
        "(node / 'exact').unlink()",
        "os.remove(path)",
        "self._disk.remove(path)",
        "file.truncate(0)",
        "subprocess.run(['rm', '-r', node])",
    ],
)
def test_each_way_to_delete_is_noticed(line):
    module = Module("dynamo_ray/cluster/directory.py", f"def undo():\n    {line}\n")
    (found,) = deletions_in(module)
    assert not any(is_at(found, place) for place in PLACES)
