"""Derives events, such as "n2 is back after 5 s", from the history of the members' states.

The cause of an outage is often known only afterwards. If a member returns with a new pid, its
process had exited. If it returns with the same pid, it was only unreachable. So the events are
always recomputed from the whole history, and the text of a past event may become more precise.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from math import inf
from typing import NamedTuple

from dynamo_ray.monitor.formatting import duration, join_names, pluralize
from dynamo_ray.monitor.history import UNWATCHED, History, StatePeriod
from dynamo_ray.monitor.states import GONE, LATE, UNREACHABLE, is_away, runs_in

# Events of several members within this time are merged into one.
MERGE_WINDOW_S = 2.5
SAME_DURATION_S = 1.5  # outages that differ by one poll count as equally long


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
    "unreachable": EventKind(
        "bad", "unreachable", "{} cannot be reached from here", "{} cannot be reached from here"
    ),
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
    "answers": EventKind("good", "up", "{} answers now", "{} answer now"),
    "restarted": EventKind(
        "good",
        "restarted",
        "{}'s process ended, and another one took over",
        "the processes of {} ended, and others took over",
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
        "{} has caught up: it got {much} by hinted handoff",
        "{} have caught up: they got {much} by hinted handoff",
    ),
    "gap": EventKind("", "", "", "the cluster was not watched for {much}"),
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
    last_at: float = 0.0  # if it stands for several events, the time of the last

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
            pluralize(int(self.much), "write")
            if self.kind == "caught up"
            else duration(max(1.0, self.much))
        )
        text = form.format(join_names(self.members, 4), much=much)
        return text[0].upper() + text[1:] if form[0] != "{" else text


def events_in(history: History) -> list[Event]:
    found: list[Event] = []
    periods = runs_in(history)
    for member, runs in periods.items():
        known = [run for run in runs if run.state not in (LATE, UNWATCHED)]
        found += _of_member(member, known, history.began_at) if known else ()
    gaps = {
        Event(run.at, "gap", (), after.at - run.at)
        for runs in periods.values()
        for run, after in pairwise(runs)
        if run.state == UNWATCHED
    }
    found += [event for event in _catch_ups(history, periods) if event.at < inf]
    found += [*gaps, *_moves(history)]
    return _merged(sorted(found, key=lambda event: event.at), [*history.runs])


def _of_member(member: str, runs: Sequence[StatePeriod], began_at: float) -> Iterator[Event]:
    who = (member,)
    if runs[0].at > began_at + MERGE_WINDOW_S:
        yield Event(runs[0].at, "joined", who)
    away_since = None  # stays None for an outage whose start was not seen
    is_down = runs[0].state == "down"  # avoids a second event for the same exit
    for place, (before, run) in enumerate(pairwise(runs), 1):
        if run.state in GONE:
            if before.state not in GONE:
                yield Event(run.at, "left", who)
            away_since = None
        elif before.state in GONE:
            yield Event(run.at, "joined", who)
            is_down = run.state == "down"
        elif is_away(run.state):
            if run.state == "recovering":
                yield Event(run.at, "started", who)
            elif not is_away(before.state) or (run.state == "down" and not is_down):
                yield Event(run.at, _outage_cause(runs, place), who)
            is_down = is_down or run.state == "down"
            away_since = away_since if is_away(before.state) else run.at
        elif is_away(before.state):
            if away_since is None:
                yield Event(run.at, "answers", who)
            else:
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
    if runs[place].state == UNREACHABLE:
        return "unreachable"
    before = next((run.pid for run in reversed(runs[:place]) if run.pid), 0)
    after = next((run.pid for run in runs[place:] if run.pid), 0)
    if not before or not after:
        return "down"
    return "cut off" if before == after else "ended"


def _catch_ups(history: History, periods: Mapping[str, Sequence[StatePeriod]]) -> Iterator[Event]:
    times = history.times()
    for member, runs in periods.items():
        away = [
            (run.at, after.at)
            for run, after in pairwise([*runs, StatePeriod(inf, "")])
            if is_away(run.state)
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
    for event in events:
        place = _place_of_like(found, event)
        if place is None:
            found.append(event)
            continue
        other = found[place]
        members = tuple(sorted({*other.members, *event.members}, key=order.index))
        much = other.much + event.much if event.kind == "caught up" else max(other.much, event.much)
        found[place] = other._replace(members=members, much=much, last_at=event.at)
    return found


def _place_of_like(earlier: Sequence[Event], event: Event) -> int | None:
    """Return the place of a recent event whose text would also be true of `event`."""
    for place in reversed(range(len(earlier))):
        other = earlier[place]
        if event.at - other.at > MERGE_WINDOW_S:
            break
        is_as_long = event.kind != "back" or abs(event.much - other.much) <= SAME_DURATION_S
        if other.kind == event.kind and is_as_long:
            return place
    return None
