"""Reads the memory of this machine, and the limits of the container that this process is in."""

import os
from contextlib import suppress
from pathlib import Path

CGROUP_ROOT = Path("/sys/fs/cgroup")
OWN_CGROUPS = Path("/proc/self/cgroup")
MEMINFO = Path("/proc/meminfo")
V1_LIMIT = "memory.limit_in_bytes"
PAGE = os.sysconf("SC_PAGE_SIZE")


def memory() -> int:
    """Return the memory of this machine or container in bytes; 0 if it is unknown."""
    known = []
    with suppress(ValueError, OSError):
        known.append(os.sysconf("SC_PHYS_PAGES") * PAGE)
    for limit in _limit_files():
        with suppress(ValueError, OSError):
            known.append(int(limit.read_text()))
    return min((one for one in known if one > 0), default=0)


def used() -> int:
    """Return how much of `memory()` is in use, without the page cache; 0 if it is unknown."""
    total = memory()
    for limit in _limit_files():
        with suppress(ValueError, OSError):
            if int(limit.read_text()) == total:
                is_v2, stat = limit.name != V1_LIMIT, _numbers(limit.with_name("memory.stat"))
                name, prefix = ("current", "") if is_v2 else ("usage_in_bytes", "total_")
                cache = sum(stat.get(f"{prefix}{kind}_file", 0) for kind in ("active", "inactive"))
                return int(limit.with_name(f"memory.{name}").read_text()) - cache
    with suppress(ValueError, OSError, KeyError):
        return total - 1024 * _numbers(MEMINFO)["MemAvailable:"]
    return 0


def _limit_files() -> list[Path]:
    # Above `memory.high`, the kernel kills nothing, but throttles a process almost to a stop.
    hard = cgroup_files("memory", "memory.max", V1_LIMIT)
    return hard + [one.with_name("memory.high") for one in hard if one.name != V1_LIMIT]


def _numbers(path: Path) -> dict[str, int]:
    return {words[0]: int(words[1]) for words in map(str.split, path.read_text().splitlines())}


def cgroup_files(controller: str, name: str, v1_name: str) -> list[Path]:
    """Return a cgroup file's candidate paths, in this process's cgroup and all parent cgroups."""
    found = []
    with suppress(OSError):
        for line in OWN_CGROUPS.read_text().splitlines():
            _, kinds, path = line.split(":", 2)
            if kinds and controller not in kinds.split(","):
                continue
            root, file = (CGROUP_ROOT / controller, v1_name) if kinds else (CGROUP_ROOT, name)
            inside = root / path.lstrip("/")
            groups = [inside, *inside.parents]
            found += [group / file for group in groups if group.is_relative_to(root)]
    return found
