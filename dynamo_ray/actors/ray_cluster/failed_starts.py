"""Keeps the logs of a local Ray cluster after a failed start, and finds the cause in them."""

import os
import re
import shutil
from contextlib import suppress
from pathlib import Path

MAX_KEPT = 5
MAX_CAUSE_CHARACTERS = 300
LOGS = "session_latest/logs"
# An agent's failure ends the raylet, so the raylet's log comes last.
SUSPECTS = ("gcs_server.*", "*agent.err", "raylet.*")
# A fatal error of Ray's C++ code, or the last line of a Python traceback.
FATAL = re.compile(
    r"(?:^\[[^\]\n]* [CF] \d+ \d+\] .*?:\d+: +|^(?=[\w.]+Error: ))(.+)", re.MULTILINE
)


def keep_logs(temp_dir: str) -> Path | None:
    """Keep Ray's logs beside its temporary directory. Return their folder, or None without logs."""
    ray = Path(temp_dir)
    starts = ray.with_name(f"dynamo-ray-failed-starts-{os.getuid()}")
    if not any((ray / LOGS).glob("*")):
        return None
    with suppress(OSError):  # on a full disk, the start's own error matters more
        starts.mkdir(mode=0o700, exist_ok=True)
        if starts.is_symlink() or starts.stat().st_uid != os.getuid():
            return None  # another user has taken the name
        kept = starts / ray.name
        shutil.rmtree(kept, ignore_errors=True)  # of an earlier start in the same Ray
        for old in sorted(starts.glob("dr*"), key=os.path.getmtime, reverse=True)[MAX_KEPT - 1 :]:
            shutil.rmtree(old, ignore_errors=True)
        # Hard links need no space, and get what Ray still writes.
        shutil.copytree(ray / LOGS, kept, symlinks=True, copy_function=os.link)
        kept.touch()
        return kept
    return None


def cause(temp_dir: str) -> str:
    """Return the first fatal error in Ray's logs, with its file's name, or ""."""
    for pattern in SUSPECTS:
        for log in sorted(Path(temp_dir, LOGS).glob(pattern)):
            with suppress(OSError):
                if found := FATAL.search(log.read_text(errors="replace")):
                    text = found[1].rpartition("Check failed: ")[2].strip()
                    return f"{log.name}: {text[:MAX_CAUSE_CHARACTERS]}"
    return ""
