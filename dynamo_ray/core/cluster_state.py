"""Whether a cluster runs, as one named state, and what each command does in that state.

cluster/finding/signs.py gathers the signs, and docs/reference/cli.md explains the states.
"""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

from dynamo_ray.core.values import value


class State(Enum):
    """The state of a cluster. Each value completes a sentence that begins with its name."""

    ABSENT = "is not known here"
    FOUNDING = "is stopped, because its first start was interrupted"
    STOPPED = "is stopped"
    STARTING = "is being started"
    STOPPING = "is being stopped"
    RUNNING = "is running"
    RESTARTING = "is running, but no member answers yet"
    ABANDONED = "has remains of an interrupted command, or of members that nobody restarts"
    ELSEWHERE = "runs on another machine that shares its folder"
    UNKNOWN = "may be running, but does not answer"


class Record(Enum):
    """The last note that this machine has made about a cluster."""

    NONE = "none"
    STARTING = "a start that has neither finished nor been undone"
    RUNNING = "its profile"
    STOPPED = "a stop, or only its data directory"


class InRay(Enum):
    """The condition of a cluster's actors and roster in the user's own Ray."""

    NO_RAY = "none is on record or listens, or it was not asked"
    SILENT = "it listens, but gives no answer"
    NOTHING = "nothing"
    REMAINS = "a roster without actors, members that have stopped, or those of a start that died"
    WAITING = "members that are kept, of which none answers"
    SERVING = "a member that answers"


@value
class Signs:
    """The observations from which a cluster's state follows."""

    record: Record = Record.NONE
    is_founded: bool = True  # its first start has brought its nodes up
    command: State | None = None  # STARTING or STOPPING, while another process holds its lock
    has_lease_elsewhere: bool = False
    is_held: bool = False  # a process has locked a node's directory
    answers: bool = False  # a member does, at a saved address
    may_listen: bool = False  # a saved address is open, or is another machine's
    has_launched_ray: bool = False  # `start` has launched a Ray for it
    is_launched_ray_alive: bool = False
    in_ray: InRay = InRay.NO_RAY


def state_of(signs: Signs) -> State:
    """Return the state that `signs` show. The first rule that applies decides."""
    in_ray, is_started = signs.in_ray, signs.record is Record.RUNNING
    may_run = signs.is_held or signs.may_listen or signs.is_launched_ray_alive
    if signs.command is not None and not (is_started and may_run):  # a spreading takes hours
        return signs.command
    if in_ray is InRay.REMAINS:
        return State.ABANDONED
    if signs.answers or in_ray is InRay.SERVING:
        return State.RUNNING
    if signs.has_lease_elsewhere:
        return State.ELSEWHERE
    if signs.is_launched_ray_alive and signs.record is Record.STARTING:
        return State.ABANDONED  # nobody has its token yet
    if signs.is_held:
        has_lost_ray = signs.has_launched_ray and not signs.is_launched_ray_alive
        return State.UNKNOWN if has_lost_ray else State.RUNNING
    if in_ray is InRay.WAITING or (signs.is_launched_ray_alive and is_started):
        return State.RESTARTING
    if signs.is_launched_ray_alive:
        return State.ABANDONED
    if signs.record is Record.NONE:
        return State.ABSENT
    is_unproven = in_ray is InRay.SILENT or (signs.may_listen and in_ray is InRay.NO_RAY)
    if is_unproven and signs.record is not Record.STOPPED:
        return State.UNKNOWN
    return signs.command or (State.STOPPED if signs.is_founded else State.FOUNDING)


class Act(Enum):
    """The behaviour of a command in one state. Each value says what it does."""

    RUNS = "its work"
    CLEARS = "its work, after it has ended the remains"
    JOINS = "what `exist_ok` asks for; without that, it refuses"
    WAITS = "its work once the other command is over, with `exist_ok`; without that, it refuses"
    NOTHING = "nothing, with success"
    REFUSES = "nothing, with an error"


class Row(NamedTuple):
    """The behaviour of the commands in one state, and the `advice` of their refusals."""

    start: Act
    stop: Act
    delete: Act
    advice: str


_RUNS, _REFUSES = Act.RUNS, Act.REFUSES
_START = "restart it with `dynamo-ray start {name}`"
_STOP = "stop it: `dynamo-ray stop {name}`"
_WAIT = "wait for it to finish, as `dynamo-ray clusters` shows"

# A start in an unknown state is safe, because Ray's names and the nodes' locks admit only one run.
TABLE = {
    State.ABSENT: Row(_RUNS, _REFUSES, _REFUSES, "create it with `dynamo-ray start {name}`"),
    State.FOUNDING: Row(_RUNS, Act.NOTHING, _RUNS, _START),
    State.STOPPED: Row(_RUNS, Act.NOTHING, _RUNS, _START),
    State.STARTING: Row(Act.WAITS, _REFUSES, _REFUSES, _WAIT),
    State.STOPPING: Row(Act.WAITS, _REFUSES, _REFUSES, _WAIT),
    State.RUNNING: Row(Act.JOINS, _RUNS, _REFUSES, _STOP),
    State.RESTARTING: Row(Act.JOINS, _RUNS, _REFUSES, f"wait for its members, or {_STOP}"),
    State.ABANDONED: Row(Act.CLEARS, _RUNS, _REFUSES, _STOP),
    State.ELSEWHERE: Row(
        _REFUSES, _REFUSES, _REFUSES, "use it there, or run `dynamo-ray stop {name}` there"
    ),
    State.UNKNOWN: Row(_RUNS, _RUNS, _REFUSES, _STOP),
}


def advice(name: str, state: State) -> str:
    return TABLE[state].advice.format(name=name)


def refusal(name: str, state: State, why: str = "") -> str:
    """Return the error of a command that cannot run in `state`. `why` may add its cause."""
    return f"cluster {name!r} {state.value}{f' ({why})' if why else ''}; {advice(name, state)}"
