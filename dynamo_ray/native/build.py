"""A hatchling build hook that compiles the optional C extension.

If compiling fails, the wheel is pure Python, which behaves the same but is slower. Since pip and uv
hide build output, the error is saved for the `start`, `status` and `version` commands to show.
Set DYNAMO_RAY_NATIVE to 0 to skip compiling, or to a key of REQUIRED_BUILDS to make errors fatal.

A wheel with the extension is tagged with the Python version and platform that built it.
"""

import os
import subprocess
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PYTHON = (3, 14)  # as `requires-python` in pyproject.toml
ENVIRONMENT = "DYNAMO_RAY_NATIVE"
MODULE = "dynamo_ray.native._compiled"
FILE = f"dynamo_ray/native/_compiled{sysconfig.get_config_var('EXT_SUFFIX') or '.so'}"
# If the library is not built, this file holds the reason.
NOTE = "dynamo_ray/native/_compiled.txt"
# Otherwise pip and uv would reuse the wheel that they built without the extension.
REINSTALL = "then install dynamo_ray again with --force-reinstall --no-deps --no-cache-dir"

# -DNDEBUG is explicit, because a user's CFLAGS replace Python's own flags, which include it.
NORMAL = ["-DNDEBUG"]
WARNINGS = ["-Wall", "-Wextra", "-Wshadow", "-Wstrict-prototypes", "-Wvla", "-Wformat=2", "-Werror"]
# Python's own flags include -fwrapv, which would hide signed overflows from the sanitizer.
SANITIZERS = ["-fsanitize=address,undefined", "-fno-sanitize-recover=all", "-fno-wrapv"]
# The compiler flags for each value of DYNAMO_RAY_NATIVE that requires the extension.
REQUIRED_BUILDS = {
    "1": NORMAL,
    "strict": [*NORMAL, *WARNINGS],
    "sanitize": ["-UNDEBUG", *WARNINGS, *SANITIZERS, "-fno-omit-frame-pointer", "-g"],
}


class CompiledModule(BuildHookInterface):  # type: ignore[misc]
    """A build hook that compiles the C extension and adds it to the wheel."""

    def dependencies(self) -> list[str]:
        """Refuse a Python that is too new. An installer calls this before any other step."""
        if sys.version_info[:2] > PYTHON:
            found, wanted = ("{}.{}".format(*one) for one in (sys.version_info, PYTHON))
            sys.exit(
                f"dynamo-ray needs Ray, which has no build for Python {found} yet; use Python"
                f" {wanted}, as with `python{wanted} -m venv .venv` or `uv venv --python {wanted}`"
            )
        return []

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile the C extension, and add it to the wheel or to an editable install's sources."""
        if sys.version_info < PYTHON:
            return  # pip builds the wheel for its metadata, and then refuses it
        is_editable, wanted = version == "editable", os.environ.get(ENVIRONMENT, "")
        for old in (FILE, NOTE) if is_editable else ():
            Path(self.root, old).unlink(missing_ok=True)  # it may be older than the sources
        self._folder = TemporaryDirectory()
        try:
            if wanted == "0":
                raise RuntimeError(
                    f"compiling the C extension is disabled by {ENVIRONMENT}=0; to build it, unset"
                    " that environment variable"
                )
            sources = Path(self.root, "dynamo_ray", "native")
            flags = REQUIRED_BUILDS.get(wanted, NORMAL)
            name, output = FILE, compiled(sources, self._folder.name, flags)
        except Exception as error:
            if wanted in REQUIRED_BUILDS:
                raise
            reason = (str(error).strip().splitlines() or [type(error).__name__])[0]
            name, output = NOTE, Path(self._folder.name, "note")
            output.write_text(f"{reason}, {REINSTALL}\n")
            self.app.display_warning(f"dynamo-ray is built without its C extension: {reason}")
        if is_editable:
            Path(self.root, name).write_bytes(output.read_bytes())
        else:
            build_data["force_include"][str(output)] = name
            is_plain = name == NOTE
            build_data.update(pure_python=is_plain, infer_tag=not is_plain)

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        if hasattr(self, "_folder"):
            self._folder.cleanup()


def compiled(sources: Path, folder: str, flags: list[str]) -> Path:
    """Compile the C files in `sources` into `folder`, and return the path of the library."""
    from setuptools import Distribution, Extension
    from setuptools.errors import CCompilerError

    Path(folder, "formats.h").write_bytes(_header(sources.parents[1]))
    extension = Extension(
        MODULE,
        sorted(map(str, sources.rglob("[!.]*.c"))),  # not macOS's ._x.c or Emacs's .#x.c
        include_dirs=[str(sources), folder],
        define_macros=[("_GNU_SOURCE", "1")],
        # Calls to hidden functions are direct, and can be inlined within a file.
        # Python.h must come before the system's headers, or it conflicts with a recent glibc's.
        extra_compile_args=["-O2", "-std=c11", "-fvisibility=hidden", "-includeobjects.h", *flags],
        extra_link_args=flags,
    )
    command: Any = Distribution({"ext_modules": [extension]}).get_command_obj("build_ext")
    command.build_lib = folder
    command.build_temp = str(Path(folder, "objects"))
    command.ensure_finalized()
    command.build_extensions = lambda: _build_in_parallel(command, extension)
    if not any(Path(one, "Python.h").exists() for one in command.include_dirs):
        raise FileNotFoundError(
            "Python.h was not found; install Python's headers and a C compiler"
            " (apt install gcc python3-dev)"
        )
    try:
        command.run()
    except (CCompilerError, OSError) as error:  # its text is the compiler's whole command line
        raise RuntimeError(
            "no working C compiler was found; install one (apt install gcc)"
            if not _works(command.compiler, folder)
            else f"the C compiler failed; fix the errors that a build with {ENVIRONMENT}=1 shows"
        ) from error
    return Path(command.get_ext_fullpath(MODULE))


def _header(root: Path) -> bytes:
    """Return the generated C header formats.h, using only the Python package found in `root`."""
    return _output_of("from dynamo_ray.native.sources import print_header; print_header()", root)


def _cores(root: Path) -> int:
    """Return how many compilers this machine or container has the cores and the memory for."""
    return int(_output_of("from dynamo_ray.server.host import cores; print(cores())", root))


def _output_of(code: str, root: Path) -> bytes:
    environment = os.environ | {ENVIRONMENT: "0", "PYTHONPATH": str(root)}
    return subprocess.check_output([sys.executable, "-BSc", code], cwd=root, env=environment)


def _build_in_parallel(command: Any, extension: Any) -> None:
    """Build the extension with one compiler process per core. setuptools would use only one."""
    compile_files = command.compiler.compile
    with ThreadPoolExecutor(_cores(Path(extension.include_dirs[0]).parents[1])) as pool:
        command.compiler.compile = lambda files, **options: list(
            pool.map(lambda file: compile_files([file], **options)[0], files)
        )
        try:
            command.build_extension(extension)
        finally:
            command.compiler.compile = compile_files


def _works(compiler: Any, folder: str) -> bool:
    """Return whether the C compiler can compile a trivial source file in `folder`."""
    from setuptools.errors import CCompilerError

    source = Path(folder, "trial.c")
    source.write_text("#include <stdlib.h>\n")
    try:
        compiler.compile([str(source)], output_dir=folder)
    except (CCompilerError, OSError):
        return False
    return True
