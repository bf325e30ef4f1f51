"""Pure functions that sort a LangGraph thread's checkpoints into the order of their history.

Checkpoint ids are timestamps, so clock skew can misorder them. A checkpoint that a run creates
therefore sorts after all those stored earlier, whatever its id. An overwritten checkpoint keeps its
place, an imported one is sorted by its id, and no checkpoint sorts before its parent.
"""

from collections.abc import Container, Iterable

from dynamo_ray.langgraph.threads.records import CheckpointEntry, Entry

Name = tuple[str, str]  # a checkpoint's namespace and id
Rank = tuple[str, int]  # an id, and how many places after it


def is_next(entry: CheckpointEntry, latest: CheckpointEntry | None, stored: Container[str]) -> bool:
    """Return whether `entry`, once stored, is sure to be the last checkpoint in the history.

    `latest` is the current last checkpoint. `stored` holds ids of existing checkpoints; only
    `entry.id` and `entry.parent` are looked up in it.
    """
    if latest is not None and entry.id == latest.id:
        return True
    if entry.id in stored or (entry.parent is not None and entry.parent not in stored):
        return False
    if latest is None or entry.parent == latest.id:
        return True
    return entry.id > latest.id and entry.id != latest.parent


def ranks(entries: Iterable[Entry]) -> dict[Name, Rank]:
    """Return a history-order sort key for each checkpoint. `entries` must be in commit order."""
    found: dict[Name, Rank] = {}
    parents: dict[Name, Name] = {}
    highest: dict[str, Rank] = {}
    for entry in entries:
        if not isinstance(entry, CheckpointEntry):
            continue
        name, top = (entry.namespace, entry.id), highest.get(entry.namespace, ("", 0))
        own = entry.id, 0
        rank = found.setdefault(name, own if entry.is_unordered else _above(own, top))
        highest[entry.namespace] = max(top, rank)
        if entry.parent is not None:
            parents[name] = entry.namespace, entry.parent
    for name in found:
        line = [name]  # from the checkpoint up to an ancestor whose rank is final
        while (parent := parents.pop(line[-1], None)) is not None and parent in found:
            line.append(parent)
        for index in reversed(range(len(line) - 1)):
            found[line[index]] = _above(found[line[index]], found[line[index + 1]])
    return found


def _above(rank: Rank, other: Rank) -> Rank:
    return max(rank, (other[0], other[1] + 1))
