"""Human-readable formatting of sizes, durations, counts and lists."""

from collections.abc import Iterable, Sequence


def size(count: float) -> str:
    for unit in ("B", "kB", "MB", "GB"):
        if count < 1000:
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1000
    return f"{count:.1f} TB"


def duration(seconds: float) -> str:
    if round(seconds) < 100:
        return f"{seconds:.0f} s"
    minutes = round(seconds / 60)
    if minutes < 100:
        return f"{minutes} min"
    hours = round(seconds / 3600)
    if hours < 10:
        return f"{minutes // 60} h {minutes % 60} min"
    return f"{hours} h" if hours < 100 else f"{round(hours / 24)} days"


def join_names(names: Sequence[str], most: int = 3) -> str:
    """Join names as `n1, n2 and n3`, or as `n1, n2 and 5 more` if there are more than `most`."""
    if len(names) > most:
        names = [*names[: most - 1], f"{len(names) - most + 1} more"]
    return " and ".join(filter(None, [", ".join(names[:-1]), *names[-1:]]))


def pluralize(count: int, one: str, many: str = "") -> str:
    return f"{count:,} {one if count == 1 else many or one + 's'}"


def natural_sort(names: Iterable[str]) -> list[str]:
    """Sort names in natural order, so that n10 comes after n9."""
    return sorted(names, key=lambda name: (name.rstrip("0123456789"), len(name), name))
