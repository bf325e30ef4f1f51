"""Decides which state a cluster is in, and what `start`, `stop` and `delete` do in that state.

A command first gathers `Signs`, such as saved profiles, file locks and Ray's actors
(cluster/finding/signs.py). `state_of` reduces them to one `State`, which is normally RUNNING or
STOPPED. `TABLE` then says what the command does. docs/reference/cli.md explains the states.
"""

from enum import Enum
from typing import NamedTuple

from dynamo_ray.core.values import value


class State(Enum):
    """The state of a cluster. Each value completes a sentence such as "cluster 'carts' …"."""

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
    """What this machine's files last recorded about a cluster.

    A running cluster has a profile, which holds its addresses and token. A cluster of which only
    the data directory is known counts as STOPPED.
    """

    NONE = "none"
    STARTING = "a start that has neither finished nor been undone"
    RUNNING = "its profile"
    STOPPED = "a stop, or only its data directory"


class InRay(Enum):
    """What the user's own Ray cluster shows of a cluster's actors and its roster of members.

    NO_RAY   No Ray cluster is recorded or listening, or Ray was not asked.
    SILENT   Ray accepts connections, but does not answer.
    NOTHING  Ray answers, and has nothing of the cluster.
    REMAINS  Ray has only leftovers: a roster without actors, members that have stopped, or the
             members of a `start` command that died.
    WAITING  Ray has members that should be serving, but none of them answers.
    SERVING  At least one member answers.
    """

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
    is_founded: bool = True  # The cluster's first start got as far as bringing its nodes up.
    # STARTING or STOPPING while another process holds the cluster's lock to do that, or else None.
    command: State | None = None
    # Another machine that shares the cluster's folder holds the lease on it.
    has_lease_elsewhere: bool = False
    is_held: bool = False  # Some process holds the lock on a node's directory.
    answers: bool = False  # A member answers at one of the cluster's saved addresses.
    # A saved address accepts connections, or is on another machine, where a closed port would not
    # prove that the cluster has stopped.
    may_listen: bool = False
    has_launched_ray: bool = False  # `start` launched a Ray instance of its own for this cluster.
    is_launched_ray_alive: bool = False
    in_ray: InRay = InRay.NO_RAY


def state_of(signs: Signs) -> State:
    """Return the state that `signs` show. The first rule that applies decides."""
    in_ray, is_started = signs.in_ray, signs.record is Record.RUNNING
    may_run = signs.is_held or signs.may_listen or signs.is_launched_ray_alive
    # Another process's start or stop normally decides the state, but not while the started cluster
    # may still be running. A start that spreads it to more machines can hold the lock for hours.
    if signs.command is not None and not (is_started and may_run):
        return signs.command
    if in_ray is InRay.REMAINS:
        return State.ABANDONED
    if signs.answers or in_ray is InRay.SERVING:
        return State.RUNNING
    if signs.has_lease_elsewhere:
        return State.ELSEWHERE
    if signs.is_launched_ray_alive and signs.record is Record.STARTING:
        # The start was interrupted before it saved the token, so no client can use the cluster.
        return State.ABANDONED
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
    """What a command does when it finds the cluster in a certain state."""

    RUNS = "The command runs normally."
    CLEARS = "The command first stops the processes that an earlier run left behind, and then runs."
    JOINS = "With `exist_ok`, the command uses the running cluster. Otherwise it fails."
    WAITS = "With `exist_ok`, the command runs after the other command ends. Otherwise it fails."
    NOTHING = "The command does nothing, and succeeds."
    REFUSES = "The command does nothing, and fails with an error."


class Row(NamedTuple):
    """What each command does in one state, and the `advice` in the error of one that refuses."""

    start: Act
    stop: Act
    delete: Act
    advice: str


_RUNS, _REFUSES = Act.RUNS, Act.REFUSES
_START = "restart it with `dynamo-ray start {name}`"
_STOP = "stop it: `dynamo-ray stop {name}`"
_WAIT = "wait for it to finish, as `dynamo-ray clusters` shows"

# `start` may run even in the state UNKNOWN. If the cluster is running after all, Ray's unique actor
# names and the locks on the nodes' directories prevent a second copy from starting.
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
    """Return what the user should do next if a command cannot run in `state`."""
    return TABLE[state].advice.format(name=name)


def refusal(name: str, state: State, why: str = "") -> str:
    """Return the error of a command that cannot run in `state`. `why` may add its cause."""
    return f"cluster {name!r} {state.value}{f' ({why})' if why else ''}; {advice(name, state)}"
