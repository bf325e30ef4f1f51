"""Tells the processes of a local Ray cluster from all others on this machine."""

import os
import re
import subprocess
from collections.abc import Iterator, Set
from contextlib import suppress
from itertools import dropwhile
from pathlib import Path
from typing import NamedTuple

PROC = Path("/proc")
# What Ray starts on a machine. Workers and agents are children of these.
PROGRAM = re.compile(rb"/(raylet/raylet|gcs/gcs_server)$")
SCRIPT = re.compile(rb"/ray/(_private|autoscaler|dashboard)/[\w/]+\.py$")
# The `ray[client]` server, the only one without the temporary directory in its arguments.
CLIENT_SERVER = b"ray.util.client.server"


class Process(NamedTuple):
    """A process's id, and its start time, which tells it from a later process with that id."""

    pid: int
    started: bytes


def find(temp_dir: str, known: Set[Process] = frozenset()) -> set[Process]:
    """Return the processes of the Ray cluster that uses this temporary directory.

    `known` is an earlier result, without which a worker is not found once its parent has ended.
    """
    parents: dict[Process, int] = {}
    found: set[int] = set()
    for one, parent, state, words in _in_proc() if PROC.is_dir() else _by_ps():
        if one.pid == os.getpid() or state.startswith(b"Z"):
            continue
        parents[one] = parent
        if one in known or _is_started_by_ray(one.pid, words, temp_dir):
            found.add(one.pid)
    while children := {one.pid for one, parent in parents.items() if parent in found} - found:
        found |= children
    return {one for one in parents if one.pid in found}


def _is_started_by_ray(pid: int, words: list[bytes], temp_dir: str) -> bool:
    program, *arguments = words
    folder, script = re.escape(os.fsencode(temp_dir)), b""
    if os.path.basename(program).lower().startswith(b"python"):
        script = next(dropwhile(lambda word: re.fullmatch(rb"-\w+", word), arguments), b"")
    if script == CLIENT_SERVER:
        environment = _read_process(pid, "environ", "-E")
        return bool(re.search(rb"RAY_TMPDIR=%s(\0|\s|$)" % folder, environment))
    is_ray = bool(PROGRAM.search(program) or SCRIPT.search(script))
    return is_ray and any(re.match(rb"--[\w-]+=%s(/|$)" % folder, word) for word in arguments)


def _in_proc() -> Iterator[tuple[Process, int, bytes, list[bytes]]]:
    """Yield each process with its parent's id, its state, and the words of its command line."""
    for entry in PROC.iterdir():
        if entry.name.isdigit():
            with suppress(OSError):  # the process has just exited
                words = (entry / "cmdline").read_bytes().split(b"\0")
                fields = (entry / "stat").read_bytes().rpartition(b")")[2].split()
                yield Process(int(entry.name), fields[19]), int(fields[1]), fields[0], words


def _by_ps() -> Iterator[tuple[Process, int, bytes, list[bytes]]]:
    for line in _ps("-A", "-o", "pid=,ppid=,stat=,lstart=,command=").splitlines():
        pid, parent, state, *rest = line.split(None, 8)
        started, command = b" ".join(rest[:5]), b"".join(rest[5:])
        words = re.split(rb" (?=[-/]|ray\.)", command)  # other spaces may be part of a path
        yield Process(int(pid), started), int(parent), state, words


def may_listen(pid: int, port: int) -> bool:
    """Return False if the system shows that this process has no socket at this TCP port."""
    if not PROC.is_dir():
        return True
    held = set()
    for descriptor in (PROC / str(pid) / "fd").glob("*"):
        with suppress(OSError):  # it has just been closed
            held.add(os.readlink(descriptor))
    tables = (PROC / "net").glob("tcp*")
    rows = [line.split() for table in tables for line in table.read_text().splitlines()]
    return any(row[1].endswith(f":{port:04X}") and f"socket:[{row[9]}]" in held for row in rows)


def command_of(pid: int) -> bytes:
    """Return a process's command line, with arguments separated by NUL bytes (spaces on macOS)."""
    return _read_process(pid, "cmdline")


def _read_process(pid: int, file: str, *ps_options: str) -> bytes:
    if not PROC.is_dir():
        return _ps(*ps_options, "-o", "command=", "-p", str(pid))
    try:
        return (PROC / str(pid) / file).read_bytes()
    except OSError:
        return b""


def _ps(*options: str) -> bytes:
    command = ["ps", "-ww", *options]
    environment = {**os.environ, "LC_ALL": "", "LC_TIME": "C"}  # for a start time of five words
    return subprocess.run(command, env=environment, capture_output=True, check=False).stdout
