"""The options with which dynamo_ray gives Ray its actors and tasks. No other module sets any.

None of them reserves a resource that other people's tasks use, or joins the caller's placement
group. A `Where` is plain data that chooses the Ray node: Ray's selectors, `NEAR` or `ON_HEAD`.

Three options have reasons that are not obvious:

- Each actor requests SHARE of an implicit resource, which every Ray node has. Without any request,
  Ray may choose a dead Ray node to schedule it. A byte of `memory`, or a share of the head's
  resource, would compete with tasks.
- The scheduling strategy is explicit, or a Tune trial's placement group would capture the members.
- PRIORITY is in the `runtime_env`, because a worker lowers its own priority at its start, and could
  not raise it again without privileges. Setting it for the whole Ray would give tasks the members'
  priority. A `runtime_env` doubles a worker's start time, which ray_adapter/setup_worker.py
  avoids.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cache, lru_cache, partial
from types import SimpleNamespace
from typing import Any

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from dynamo_ray.errors import StepFailedError
from dynamo_ray.ray_adapter import ray_internals

Where = Mapping[str, Any]
Environment = Mapping[str, Any]  # a `runtime_env` of Ray

NAMESPACE = "dynamo_ray"
NODE_ID = ray_internals.NODE_ID
HEAD = "node:__internal_head__"
ON_HEAD: Where = {"head": True}  # looked up at each use, since a restarted head has a new id
NEAR = "near"  # in a `Where`, the id of a Ray node to use while it is alive
SHARE = 0.0001  # the least that Ray can reserve of a resource
TURNS = 4
WITHOUT_CODE = {"env_vars", "config", "excludes", "_ray_commit"}  # fields of a runtime_env
CLIENT_S = 120.0
# Ray's workers read these from their environment, so they need no change to Ray, and no privileges.
PRIORITY = {"RAY_worker_niceness": "0"}  # other people's tasks have 15
VARIABLES = {
    **PRIORITY,
    "RAY_event_stats_print_interval_ms": "86400000",  # or each logs kilobytes a minute
}


def member(name: str, where: Where) -> dict[str, Any]:
    """Return the options of a member's actor."""
    # When memory runs out, Ray first kills what it can restart. So the keeper restarts members.
    return {**helper(where, name), "lifetime": "detached", "max_restarts": 0, "max_concurrency": 64}


def keeper_actor(name: str, where: Where) -> dict[str, Any]:
    return {**member(name, where), "max_restarts": -1}


def helper(where: Where, name: str = "") -> dict[str, Any]:
    """Return the options of an actor that ends with its creator."""
    named = {"name": name, "namespace": NAMESPACE} if name else {}
    return {**_common(where), "max_task_retries": 0, "enable_task_events": False, **named}


def task(function: Callable[..., Any], where: Where, needs: Where | None = None) -> Any:
    """Return `function` as a Ray task, ready for `.remote`."""
    options = {"max_retries": 0, "runtime_env": {"env_vars": PRIORITY}, **_common(where)}
    options |= needs or {}
    return SimpleNamespace(remote=partial(_caller().options(**options).remote, function))


def task_in_turn(function: Callable[..., Any], where: Where) -> Any:
    """Return a task of which a Ray node runs only a few at once, so that they share workers."""
    return task(function, where, _own_resource(f"{NAMESPACE}_turn", 1 / TURNS))


@cache  # Ray stores each new function for as long as the job's actors live
def _caller() -> Any:
    def dynamo_ray_task(function: Callable[..., Any], *args: Any) -> Any:  # pickled by value
        return function(*args)

    return ray.remote(dynamo_ray_task)


def _common(where: Where) -> dict[str, Any]:
    strategy: object = "DEFAULT"
    if near := where.get(NEAR):
        strategy = NodeAffinitySchedulingStrategy(near, soft=True)
    elif where == ON_HEAD:
        strategy = NodeAffinitySchedulingStrategy(head_id(), soft=False)
    # Without a resource request, a random Ray node schedules an actor, and that node may be dead.
    options = {"num_cpus": 0, "scheduling_strategy": strategy, **_own_resource(NAMESPACE, SHARE)}
    return options | {name: one for name, one in where.items() if name not in (NEAR, *ON_HEAD)}


def _own_resource(name: str, amount: float) -> dict[str, Any]:
    resource = ray_internals.implicit_resource(name)
    return {"resources": {resource: amount}} if resource else {"memory": 1}


def head_id() -> str:
    nodes = ray_internals.nodes()
    for node in (one for one in nodes if one["Alive"] and HEAD in one["Resources"]):
        return str(node["NodeID"])
    raise StepFailedError("Ray's head runs no task; check that it is up")


def is_on_head() -> bool:
    """Return whether this process belongs to the Ray node that is the head."""
    if ray_internals.is_client():
        return False
    own = ray.get_runtime_context().get_node_id()
    return any(one["NodeID"] == own and HEAD in one["Resources"] for one in ray_internals.nodes())


def on_new_machine(present: Collection[str], labels: Mapping[str, str]) -> Where:
    """Return a place that takes a whole Ray node with `labels`, and none of those `present`."""
    selector = {**labels, NODE_ID: f"!in({','.join(present)})"}
    return {"label_selector": selector, **_own_resource(f"{NAMESPACE}_machine", 1)}


def own_environment() -> dict[str, Any]:
    return {name: one for name, one in ray.get_runtime_context().runtime_env.items() if one}


def bare_environment() -> dict[str, Any]:
    """Return the caller's runtime_env without the fields that supply or run code, such as "pip"."""
    return {name: one for name, one in own_environment().items() if name in WITHOUT_CODE}


def own_job() -> str:
    """Return the id of this process's job, or "" in a task or actor, which can outlive its job."""
    return "" if ray_internals.task_worker() else str(ray.get_runtime_context().get_job_id())


def named_actor(name: str) -> Any:
    """Return the handle of one of our actors. Raises ValueError if no live actor has that name."""
    try:
        return ray.get_actor(name, namespace=NAMESPACE)
    except AssertionError as error:
        # Ray deletes an ended job's classes with its last actor, even while it looks that one up.
        raise ValueError(f"the actor {name} has just died; look it up again") from error


def create_actor(
    kind: type, options: Mapping[str, Any], args: Sequence[Any], environment: Environment
) -> Any:
    """Create an actor in `environment`, instead of the caller's, and return its handle.

    Returns None if its name is taken.
    """
    variables = {"env_vars": {**environment.get("env_vars", {}), **VARIABLES}}
    if not environment.get("worker_process_setup_hook"):  # Ray also keeps it among the variables
        variables["env_vars"].update(ray_internals.no_setup_hook())
    own, wanted = own_environment() | variables, {**environment, **variables}
    try:
        if wanted != own:
            fields = dict.fromkeys(own) | wanted
            if (actor := in_ray(ray_internals.create_in, fields, kind, options, args)) is not None:
                return actor
        actor = _remote(kind).options(runtime_env=variables, **options).remote(*args)
        ray_internals.actor_id(actor)  # through `ray://`, an error arrives only now
    except ValueError as error:
        if "already" not in str(error):
            raise
        return None
    return actor


@lru_cache(maxsize=8)  # Ray stores each new class for as long as the job's actors live
def _remote(kind: type) -> Any:
    return ray.remote(kind)


def in_ray[T](function: Callable[..., T], *args: Any) -> T:
    """Call a function that uses Ray's private state. Through `ray://`, that takes a task."""
    if not ray_internals.is_client():
        return function(*args)
    try:
        result: T = ray.get(task(function, {}).remote(*args), timeout=CLIENT_S)
    except ValueError:  # the function's own
        raise
    except (ray.exceptions.RayError, TimeoutError) as error:
        cause = getattr(error, "cause", error)
        why = f"a Ray task failed with {cause!r}; check that all machines of Ray have dynamo-ray"
        raise StepFailedError(why) from error
    return result
