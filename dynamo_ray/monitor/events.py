"""Derives events, such as "n2 is back after 5 s", from the history of the members' states.

The cause of an outage is often known only afterwards. If a member returns with a new pid, its
process had exited. If it returns with the same pid, it was only unreachable. So the events are
always recomputed from the whole history, and the text of a past event may become more precise.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from math import inf
from typing import NamedTuple

from dynamo_ray.monitor.formatting import duration, join_names, pluralize
from dynamo_ray.monitor.history import History, StatePeriod

AWAY = ("down", "recovering", "silent")
GONE = ("left", "removed")
# Members on a busy machine are often briefly late, so these states count only after LATE_S.
LATE, LATE_S = ("silent", "suspected"), 2.5
# Events of several members within this time are merged into one.
MERGE_WINDOW_S = 2.5


class EventKind(NamedTuple):
    level: str  # bad, good, or "" for neither
    label: str
    one: str  # `{}` stands for the member names, and `{much}` for a duration or a count
    many: str


KINDS = {
    "joined": EventKind("good", "joined", "{} has joined", "{} have joined"),
    "left": EventKind("", "left", "{} has left the cluster", "{} have left the cluster"),
    "down": EventKind("bad", "down", "{} does not answer any more", "{} do not answer any more"),
    "ended": EventKind("bad", "down", "{}'s process ended", "the processes of {} ended"),
    "cut off": EventKind("bad", "cut off", "{} could not be reached", "{} could not be reached"),
    "hangs": EventKind(
        "bad",
        "silent",
        "{} is silent: it takes connections and says nothing",
        "{} are silent: they take connections and say nothing",
    ),
    "started": EventKind(
        "",
        "started",
        "{} was started again and reads its data back",
        "{} were started again and read their data back",
    ),
    "back": EventKind("good", "back", "{} is back after {much}", "{} are back after {much}"),
    "restarted": EventKind(
        "good",
        "restarted",
        "{}'s process ended, and another one took over at once",
        "the processes of {} ended, and others took over at once",
    ),
    "read-only": EventKind(
        "bad",
        "read-only",
        "{} cannot write to its disk: it takes no new data",
        "{} cannot write to their disks: they take no new data",
    ),
    "full": EventKind(
        "bad",
        "memory full",
        "{} has no memory left for new data",
        "{} have no memory left for new data",
    ),
    "room": EventKind("good", "got room", "{} takes new data again", "{} take new data again"),
    "caught up": EventKind(
        "good",
        "caught up",
        "{} has caught up: it got {much} that others kept for it",
        "{} have caught up: they got {much} that others kept for them",
    ),
    "note": EventKind("", "", "", ""),
    "moving": EventKind("", "moving", "", "partitions begin to move to other owners"),
    "moved": EventKind("good", "moved", "", "all partitions are with their new owners"),
}


class Event(NamedTuple):
    at: float
    kind: str
    members: tuple[str, ...]
    much: float = 0.0  # duration of an outage in seconds, or number of hints delivered
    said: str = ""

    @property
    def level(self) -> str:
        return KINDS[self.kind].level

    @property
    def label(self) -> str:
        return f"{join_names(self.members, 2)} {KINDS[self.kind].label}".strip()

    @property
    def text(self) -> str:
        if self.said:
            return self.said
        kind = KINDS[self.kind]
        form = kind.one if len(self.members) == 1 else kind.many
        much = (
            pluralize(int(self.much), "copy", "copies")
            if self.kind == "caught up"
            else duration(max(1.0, self.much))
        )
        text = form.format(join_names(self.members, 4), much=much)
        return text[0].upper() + text[1:] if form[0] != "{" else text


def events_in(history: History) -> list[Event]:
    found: list[Event] = []
    for member, runs in runs_in(history).items():
        found += _of_member(member, runs, history.began_at)
    found += [event for event in _catch_ups(history) if event.at < inf]
    found += _moves(history)
    return _merged(sorted(found, key=lambda event: event.at), [*history.runs])


def states_in(history: History) -> dict[str, str]:
    """Return each member's current state, such as "up" or "down", by member name."""
    return {name: _debounced(history, history.runs[name])[-1].state for name in history.now.states}


def runs_in(history: History) -> dict[str, list[StatePeriod]]:
    """Return, for each member, the list of periods in which its state stayed the same."""
    return {member: _debounced(history, runs) for member, runs in history.runs.items()}


def _debounced(history: History, runs: Iterable[StatePeriod]) -> list[StatePeriod]:
    found: list[StatePeriod] = []
    for run, after in pairwise([*runs, StatePeriod(history.now.at, "")]):
        is_short = run.state in LATE and after.at - run.at < LATE_S
        if is_short and run.state == "silent" and after.state == "down":
            # A killed process seems hung until the kernel frees its memory and closes its sockets.
            run = run._replace(state="down")
        elif is_short and after.state not in AWAY and found and found[-1].state not in AWAY:
            continue
        if not found or found[-1][1:] != run[1:]:
            found.append(run)
    return found


def _of_member(member: str, runs: Sequence[StatePeriod], began_at: float) -> Iterator[Event]:
    who = (member,)
    if runs[0].at > began_at + MERGE_WINDOW_S:
        yield Event(runs[0].at, "joined", who)
    away_since = runs[0].at if runs[0].state in AWAY else None
    is_down = runs[0].state == "down"  # avoids a second event for the same exit
    for place, (before, run) in enumerate(pairwise(runs), 1):
        if run.state in GONE:
            if before.state not in GONE:
                yield Event(run.at, "left", who)
            away_since = None
        elif run.state in AWAY:
            if run.state == "recovering":
                yield Event(run.at, "started", who)
            elif before.state not in AWAY or (run.state == "down" and not is_down):
                yield Event(run.at, _outage_cause(runs, place), who)
            is_down = is_down or run.state == "down"
            away_since = run.at if away_since is None else away_since
        elif away_since is not None:
            yield Event(run.at, "back", who, run.at - away_since)
            away_since, is_down = None, False
        elif before.pid and run.pid and before.pid != run.pid:
            yield Event(run.at, "restarted", who)
        if run.state != before.state:
            if run.state in ("read-only", "full"):
                yield Event(run.at, run.state, who)
            elif before.state in ("read-only", "full") and run.state == "up":
                yield Event(run.at, "room", who)


def _outage_cause(runs: Sequence[StatePeriod], place: int) -> str:
    if runs[place].state == "silent":
        return "hangs"
    before = next((run.pid for run in reversed(runs[:place]) if run.pid), 0)
    after = next((run.pid for run in runs[place:] if run.pid), 0)
    if not before or not after:
        return "down"
    return "cut off" if before == after else "ended"


def _catch_ups(history: History) -> Iterator[Event]:
    times = history.times()
    for member, runs in history.runs.items():
        away = [
            (run.at, after.at)
            for run, after in pairwise([*runs, StatePeriod(inf, "")])
            if run.state in AWAY
        ]
        if away:
            for began, ended, most in _nonzero_periods(
                times, history.gauge("dynamo_hints", owner=member)
            ):
                if any(since <= ended and began <= until for since, until in away):
                    yield Event(ended, "caught up", (member,), most)


def _moves(history: History) -> Iterator[Event]:
    left = history.gauge("dynamo_moves_left")
    for began, ended, _ in _nonzero_periods(history.times(), left):
        yield Event(began, "moving", ())
        if ended < inf:
            yield Event(ended, "moved", ())


def _nonzero_periods(
    times: Sequence[float], numbers: Sequence[float | None]
) -> Iterator[tuple[float, float, float]]:
    """Yield (start time, end time, maximum) for each period in which `numbers` is nonzero."""
    began, most = 0.0, 0.0
    for at, number in zip(times, numbers, strict=True):
        if number:
            began, most = began if most else at, max(most, number)
        elif most and number is not None:
            yield began, at, most
            most = 0.0
    if most:
        yield began, inf, most


def _merged(events: Sequence[Event], order: Sequence[str]) -> list[Event]:
    found: list[Event] = []
    latest: dict[str, int] = {}
    for event in events:
        place = latest.get(event.kind)
        if place is None or event.at - found[place].at > MERGE_WINDOW_S:
            latest[event.kind] = len(found)
            found.append(event)
            continue
        other = found[place]
        members = tuple(sorted({*other.members, *event.members}, key=order.index))
        much = other.much + event.much if event.kind == "caught up" else max(other.much, event.much)
        found[place] = other._replace(members=members, much=much)
    return found
