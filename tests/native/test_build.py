"""Tests that the C library matches its type stub, its sources, and the requested kind of build."""

import ast
import os
import struct
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from dynamo_ray.core import frame_layouts
from dynamo_ray.core.messages import messages, read_replies
from dynamo_ray.native import ENVIRONMENT, FOLDER, found, has_poller, module, why_unused
from dynamo_ray.native.openssl import has_native_cipher
from dynamo_ray.native.sources import checksum_of, formats_header
from tests.support.leftovers import litter

BUILD = os.environ.get(ENVIRONMENT, "")
compiled = pytest.mark.skipif(module() is None, reason="the C library is not built")


@pytest.mark.skipif(BUILD not in ("strict", "sanitize"), reason=f"needs {ENVIRONMENT}=strict")
def test_ci_build_meets_all_prerequisites_of_the_c_tests() -> None:
    """Check every condition on which such a test is skipped, so that CI fails instead."""
    assert module() is not None, why_unused()
    assert has_poller()
    assert has_native_cipher()
    assert find_spec("_testcapi") is not None  # makes allocations fail


@compiled
def test_only_the_sanitizer_build_has_costly_assertions_and_sanitizers() -> None:
    library = Path(module().__file__).read_bytes()
    has = bool(module().ASSERTIONS), b"__asan_init" in library, b"__ubsan_handle" in library
    assert has == (BUILD == "sanitize",) * 3


# Breaks the rule that Python must not use the connections during inline serving.
MISUSE = """
import pathlib, sys
from dynamo_ray.server.coordinator.fast_path import ClientFrames
from tests.support.loopback import Loopback, run_for_real

usual = ClientFrames.allowance
ClientFrames.allowance = lambda self: (self._compiled.end(), usual(self))[1]

async def scenario():
    async with Loopback(pathlib.Path(sys.argv[1]), nodes=3, coordinators=1) as cluster:
        client = await cluster.connect()
        for _ in range(100):
            await client.get(b"key")

run_for_real(scenario())
"""


@pytest.mark.extended
@pytest.mark.skipif(not has_poller(), reason="needs inline serving")
def test_broken_invariant_ends_the_process_in_every_build(tmp_path) -> None:
    command = [sys.executable, "-c", MISUSE, tmp_path]
    ended = subprocess.run(
        command, cwd=FOLDER.parents[1], capture_output=True, text=True, timeout=200
    )
    assert ended.returncode == 1
    assert "`coord->serving.server == NULL` does not hold" in ended.stderr, ended.stderr


def public(names) -> set[str]:
    return {name for name in names if not name.startswith("_")}


@compiled
def test_type_stub_declares_exactly_the_names_of_the_module() -> None:
    stub = ast.parse((FOLDER / "_compiled.pyi").read_text())
    classes = {one.name: one.body for one in stub.body if isinstance(one, ast.ClassDef)}
    # These depend on the system or the CPU.
    absent = {"Poller", "SyncThread", "crc32", "pack"} - vars(module()).keys()
    for name in classes.keys() - absent:
        methods = {one.name for one in classes[name] if isinstance(one, ast.FunctionDef)}
        fields = {one.target.id for one in classes[name] if isinstance(one, ast.AnnAssign)}
        real = module() if name == "Library" else getattr(module(), name)
        declared, names = public(methods | fields) - absent, public(vars(real))
        if name == "Library":
            declared |= classes.keys() - absent - {name}
        assert declared == (names - vars(dict).keys() if name == "Table" else names), name
        assert all(callable(getattr(real, method)) for method in methods - absent), name


@compiled
@pytest.mark.parametrize(
    ("owner", "name", "value", "line"),
    [
        (messages.ClientPut, "KIND", 99, "CLIENT_PUT 99"),
        (read_replies, "HEAD", struct.Struct(">BIQH"), "READ_REPLY_TTL_AT 5"),
        (frame_layouts, "WIRE_HEADER", struct.Struct(">IQI"), "FRAME_CRC_AT 12"),
        (frame_layouts, "LOG_HEADER", struct.Struct(">4sIQQQIIII"), "LOG_SEGMENT_AT 8"),
    ],
)
def test_c_library_is_not_loaded_if_its_format_constants_differ_from_those_in_python(
    monkeypatch, owner, name, value, line
):
    monkeypatch.setattr(owner, name, value)
    assert f"#define {line}\n" in formats_header()
    library, why = found.__wrapped__()
    assert library is None and "make setup" in why


@pytest.mark.extended
def test_generating_the_c_header_needs_only_the_standard_library() -> None:
    """A wheel is built in an environment that lacks the package's dependencies."""
    code = "from dynamo_ray.native.sources import print_header; print_header()"
    text = subprocess.check_output([sys.executable, "-Sc", code], cwd=FOLDER.parents[1], text=True)
    assert text.startswith(formats_header())


def test_leftovers_among_the_sources_do_not_make_the_library_look_outdated(tmp_path) -> None:
    (tmp_path / "module.c").write_text("int one;")
    before = checksum_of(tmp_path)
    litter(tmp_path)
    (tmp_path / ".#module.c").symlink_to("me@laptop.123")  # Emacs's lock
    assert checksum_of(tmp_path) == before
