"""All uses of Ray's private API, each with a fallback or a clear error if that API has changed.

This module uses Ray only if it is already imported. It must also work without the rest of
dynamo_ray, because actors/ray_cluster/offline_ray.py loads it as a standalone file.
"""

import importlib
import json
import logging
import os
import re
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cache, lru_cache, wraps
from pathlib import Path
from typing import Any, NamedTuple, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

NEWEST_TESTED = "2.61"
# The errors with which a call fails if Ray has moved, removed or changed something.
CHANGED = (ImportError, AttributeError, TypeError, KeyError)
# Ray sends each line of a worker's log to the job that the last such marker names.
JOB = re.compile(rb"^:job_id:([0-9a-f]+)$", re.MULTILINE)
NO_JOB = b":job_id:ffffffff\n"
KV = "experimental.internal_kv"
NODE_ID = "ray.io/node-id"
PACKAGES = ("working_dir", "py_modules")  # Ray keeps these for as long as an actor names them
PIN_S = 10 * 365 * 86_400


def _ray(module: str = "") -> Any:
    name = f"ray.{module}" if module else "ray"
    if name not in sys.modules and "ray" not in sys.modules:
        raise ImportError("Ray is not imported")
    return sys.modules.get(name) or importlib.import_module(name)


def _cannot(purpose: str) -> str:
    version = getattr(sys.modules.get("ray"), "__version__", "?")
    return (
        f"dynamo_ray cannot {purpose} with Ray {version}; upgrade dynamo_ray, or use Ray"
        f" {NEWEST_TESTED}"
    )


@cache
def _warn_once(purpose: str) -> None:
    logging.getLogger("dynamo_ray.start").warning("%s", _cannot(purpose))


def _falls_back(result: Any, warning: str = "") -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Decorate a function to log `warning` and return `result` if Ray's private API has changed."""

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        @wraps(function)
        def call(*args: P.args, **options: P.kwargs) -> Any:
            try:
                return function(*args, **options)
            except CHANGED:
                if warning:
                    _warn_once(warning)
                return result

        return call

    return decorate


@contextmanager
def _needed_to(purpose: str) -> Iterator[None]:
    """Turn errors from changes in Ray's private API into a BadRequestError naming `purpose`."""
    try:
        yield
    except CHANGED as error:
        from dynamo_ray.errors import BadRequestError

        raise BadRequestError(_cannot(purpose)) from error


# --- starting Ray -----------------------------------------------------------------------------


@contextmanager
def _replaced(owner: object, name: str, value: object) -> Iterator[None]:
    before = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, before)


def _skip(*args: object, **options: object) -> None:
    pass


@_needed_to("keep a new local Ray cluster offline (one that you start with `ray start` works)")
def stay_offline(block: ExitStack, has_dashboard: bool = False) -> None:
    """Stop Ray from contacting cloud metadata and usage servers, until `block` is closed."""
    # With the dashboard off, Ray still starts its API server, only to run the usage statistics.
    # Even if those are disabled, it queries the metadata servers of three clouds, and after
    # `ray start` it reports to Ray's makers that they are disabled.
    if not has_dashboard:
        block.enter_context(_replaced(_ray("_private.node").Node, "start_api_server", _skip))
    block.enter_context(_replaced(_ray("_private.accelerators.tpu"), "_get_tpu_metadata", _skip))


@_needed_to("keep a new local Ray cluster on loopback (one that you start with `ray start` works)")
def stay_on_loopback(block: ExitStack) -> None:
    block.enter_context(_replaced(_ray("_private.ray_constants"), "ENABLE_RAY_CLUSTER", False))


@_falls_back(None)
def skip_uv_upload(block: ExitStack) -> None:
    """Stop Ray from uploading the working directory under `uv run`, until `block` is closed."""
    constants = _ray("_private.ray_constants")
    block.enter_context(_replaced(constants, "RAY_ENABLE_UV_RUN_RUNTIME_ENV", False))


@_falls_back(None)  # Ray then chooses the ports
def use_ports(block: ExitStack, ports: Mapping[str, int]) -> None:
    """Give `ray.init` defaults for these ports of a new Ray node, until `block` is closed."""
    kind = _ray("_private.parameter").RayParams
    original = kind.__init__

    def init(self: object, *args: object, **options: object) -> None:
        original(self, *args, **options)
        for name, port in ports.items():
            setattr(self, name, getattr(self, name, None) or port)

    block.enter_context(_replaced(kind, "__init__", init))


@_falls_back(None)
def skip_wait_for_agent(block: ExitStack) -> None:
    """Write the file with the agent's HTTP port before a raylet starts, until `block` is closed.

    Even if that port was given, the raylet aborts unless the file appears within 15 s.
    """
    kind, raylet = _ray("_private.node").Node, _ray("_raylet")
    original = kind.start_raylet
    write, name = raylet.persist_port, raylet.DASHBOARD_AGENT_LISTEN_PORT_NAME

    def start_raylet(node: Any, *args: object, **options: object) -> object:
        with suppress(*CHANGED):
            if port := node._ray_params.dashboard_agent_listen_port:
                write(node.get_session_dir_path(), node.node_id, name, port)
        return original(node, *args, **options)

    block.enter_context(_replaced(kind, "start_raylet", start_raylet))


@_falls_back(None)
def skip_missing_metrics_agent(block: ExitStack) -> None:
    """Tell a new Ray node without Ray's extras that it has no metrics agent, until `block` closes.

    Given a port for that agent, Ray's processes try it for 30 s, and then each print an error.
    """
    if _ray("_private.utils").get_dashboard_dependency_error() is None:
        return
    kind = _ray("_private.node").Node

    def with_port(original: Callable[..., object], port: int) -> Callable[..., object]:
        def start(node: Any, *args: object, **options: object) -> object:
            with suppress(*CHANGED):
                node._ray_params.metrics_agent_port = port
            return original(node, *args, **options)

        return start

    # With 0, the GCS takes the port from the raylet, for which -1 means that there is none.
    for name, port in ("start_gcs_server", 0), ("start_raylet", -1):
        block.enter_context(_replaced(kind, name, with_port(getattr(kind, name), port)))


@_falls_back(None)  # workers with a `runtime_env` then import Ray twice
def start_workers_directly(block: ExitStack) -> None:
    """Give a new raylet our setup_worker.py in place of Ray's, until `block` is closed."""
    kind, script = _ray("_private.node").Node, Path(__file__).with_name("setup_worker.py")
    original = kind.start_raylet

    def start_raylet(node: Any, *args: object, **options: object) -> object:
        with suppress(OSError, *CHANGED):
            # A copy, because this package may be replaced while that Ray runs.
            copy = Path(node.get_session_dir_path(), script.name)
            copy.write_bytes(script.read_bytes())
            os.symlink(node._ray_params.setup_worker_path, f"{copy}.usual")
            node._ray_params.setup_worker_path = str(copy)
        return original(node, *args, **options)

    block.enter_context(_replaced(kind, "start_raylet", start_raylet))


@_needed_to("launch a Ray cluster (one that you start with `ray start` works)")
def command_line() -> Any:
    return _ray("scripts.scripts").cli


@_needed_to("find the files of a local Ray cluster")
def temp_dir() -> str:
    return str(_ray("_private.worker")._global_node.get_temp_dir_path())


@_falls_back("", "protect Ray's files from the cleaning of /tmp")
def session_dir() -> str:
    """Return the folder with the sockets and logs of this process's Ray node."""
    return str(_ray("_private.worker")._global_node.get_session_dir_path())


# --- joining Ray ------------------------------------------------------------------------------


@_falls_back("auto")  # `ray.init` resolves it, but is slow to report a dead cluster
def latest_local_address() -> str:
    """Return the address of the Ray cluster that was last started on this machine, or ""."""
    try:
        return str(_ray("_private.services").canonicalize_bootstrap_address("auto") or "")
    except ConnectionError:
        return ""


@_falls_back(False)
def is_client() -> bool:
    """Return whether this process is connected to Ray through `ray://`."""
    return bool(_ray("_private.client_mode_hook").client_mode_should_convert())


@_falls_back(True)  # members then stay on loopback
def started_ray() -> bool:
    """Return whether `ray.init` in this process started the Ray cluster, which ends with it."""
    return not is_client() and bool(_ray("_private.worker").global_worker.node.is_head())


@_falls_back(None)
def uses_token() -> bool | None:
    """Return whether this process sends and requires Ray's token, or None if that is unknown."""
    raylet = _ray("_raylet")
    return bool(raylet.get_authentication_mode() == raylet.AuthenticationMode.TOKEN)


@_falls_back(None)  # joining then fails, with the advice to set the variables before Python starts
def reread_token_settings() -> None:
    """Make Ray reread its authentication variables, after `import ray` but before `ray.init`."""
    raylet = _ray("_raylet")
    raylet.Config.initialize("")
    raylet.AuthenticationTokenLoader.instance().reset_cache()


@_falls_back(None)  # `ray.init` makes the same checks, with less helpful errors
def other_versions(address: str) -> tuple[str, str] | None:
    """Return a Ray cluster's (Ray, Python) versions if incompatible with ours, or else None."""
    # If a token is required and missing, Ray would kill this process.
    setup = _ray("_private.authentication.authentication_token_setup")
    setup.ensure_token_if_auth_enabled(create_token_if_missing=False)
    gcs = _ray("_raylet").GcsClient(address=address)
    known = _ray("_common.usage.usage_lib").get_cluster_metadata(gcs)
    if known is None:
        return None  # the head has just started, and ray.init will report that
    try:
        _ray("_private.utils").check_version_info(known, "here")
    except RuntimeError:
        return known["ray_version"], known["python_version"]
    return None


@_falls_back(None)  # Python's fork hooks still notice most forks
def connected_worker() -> object:
    """Return Ray's internal Worker object if this process is connected to Ray, or else None."""
    worker = sys.modules["ray._private.worker"].global_worker  # an import could hang in a fork
    return worker if worker.connected else None


@_falls_back(frozenset())
def pids_in_log_names(worker: Any) -> Collection[str]:
    """Return a Ray worker's process ids, parsed from the names of its log files."""
    folder, id_ = Path(worker.node.get_logs_dir_path()), worker.worker_id.hex()
    return {log.name.rpartition("_")[2].partition(".")[0] for log in folder.glob(f"*-{id_}_*")}


# --- Ray's key-value store --------------------------------------------------------------------

_needs_store = _needed_to("keep a cluster's settings in Ray's key-value store")


@_needs_store
def kv_get(key: str | bytes, namespace: bytes) -> bytes | None:
    value: bytes | None = _ray(KV)._internal_kv_get(key, namespace=namespace)
    return value


@_needs_store
def kv_put(key: str, value: str | bytes, namespace: bytes, overwrite: bool = True) -> bool:
    """Write to Ray's key-value store, and return whether the key already existed."""
    return bool(_ray(KV)._internal_kv_put(key, value, overwrite=overwrite, namespace=namespace))


@_needs_store
def kv_random(key: str, size: int, namespace: bytes) -> Callable[[], bytes]:
    """Return a function that reads `key` from Ray's store, after storing random bytes if it is new.

    The function is pickled by value, so it also runs where dynamo-ray is not installed.
    """
    put, get = _ray(KV)._internal_kv_put, _ray(KV)._internal_kv_get

    def read() -> bytes:
        put(key, os.urandom(size), overwrite=False, namespace=namespace)
        return bytes(get(key, namespace=namespace))

    return read


@_needs_store
def kv_del(key: str | bytes, namespace: bytes) -> None:
    _ray(KV)._internal_kv_del(key, namespace=namespace)


@_needs_store
def kv_list(prefix: str, namespace: bytes) -> list[bytes]:
    return list(_ray(KV)._internal_kv_list(prefix, namespace=namespace))


# --- Ray nodes and actors ---------------------------------------------------------------------


# `ray.nodes()` and the rest of Ray's global state abort the process if the head shuts down during
# the call. A member must outlive the head, so a worker asks Ray's GCS client, which raises instead.


def _gcs() -> Any:
    return _ray("_private.worker").global_worker.gcs_client


def _in_worker(ask: Callable[[], Any]) -> Any:
    """Return what the GCS client answers to `ask`, or None if Ray's global state must be used."""
    import asyncio  # Ray has imported it, whereas other users of this module may not need it

    if task_worker() is None or asyncio._get_running_loop():
        return None

    async def answer() -> Any:  # the client has only an async method for some tables
        asked = ask()
        return await asked if hasattr(asked, "__await__") else asked

    # `asyncio.run` would replace the event loop that the thread may have.
    with suppress(*CHANGED), closing(asyncio.new_event_loop()) as loop:
        return loop.run_until_complete(answer())
    return None


@_needed_to("list the machines of Ray")
def nodes() -> list[dict[str, Any]]:
    """Return `ray.nodes()`. In a worker, its entries have only the fields that we use."""
    if (rows := _in_worker(lambda: _gcs().get_all_node_info())) is None:
        return list(_ray().nodes())
    return [
        {
            "NodeID": row.node_id.hex(),
            "Alive": row.state == row.ALIVE,
            "NodeManagerAddress": row.node_manager_address,
            "NodeManagerHostname": row.node_manager_hostname,
            "NodeManagerPort": row.node_manager_port,
            "Resources": dict(row.resources_total) if row.state == row.ALIVE else {},
            "Labels": dict(row.labels),
        }
        for row in rows.values()
    ]


def _is_any_draining(node: str) -> bool:
    """Return whether `node`, or for "" any Ray node, is being drained. In doubt, return True."""
    with suppress(*CHANGED):
        only = {}
        if node:
            request = _ray("core.generated.gcs_service_pb2").GetAllNodeInfoRequest
            only["node_selectors"] = [request.NodeSelector(node_id=bytes.fromhex(node))]
        rows = (row for row in _gcs().get_all_node_info(**only).values() if row.state == row.ALIVE)
        return any(row.state_snapshot.state == row.state_snapshot.DRAINING for row in rows)
    return True


@_falls_back({}, "move data off a machine that Ray drains")
def drain_deadlines(node: str = "") -> Mapping[str, float]:
    """Return {id of a Ray node that is being drained: Unix time of its end, or 0 if unknown}.

    If `node` is given, other Ray nodes may be left out.
    """
    # Only the global state has the deadlines, so it is asked only during a drain.
    if not _is_any_draining(node):
        return {}
    deadlines = _ray("_private.state").state.get_draining_nodes()
    return {one: deadline_ms / 1000 for one, deadline_ms in deadlines.items()}


@_falls_back({}, "tell a machine that was shut down from one that is cut off")
def shutdowns() -> Mapping[str, tuple[float, str]]:
    """Return {id of a Ray node that was ended on purpose: (Unix time of its end, the reason)}."""
    rows = _gcs().get_all_node_info(timeout=10).values()
    kind = _ray("core.generated.common_pb2").NodeDeathInfo
    meant = kind.EXPECTED_TERMINATION, kind.AUTOSCALER_DRAIN_PREEMPTED, kind.AUTOSCALER_DRAIN_IDLE
    return {
        row.node_id.hex(): (row.end_time_ms / 1000, row.death_info.reason_message)
        for row in rows
        if row.state == row.DEAD and row.death_info.reason in meant
    }


class ActorRecord(NamedTuple):
    """Ray's record of an actor. The defaults describe one that ended too long ago to be known."""

    is_dead: bool = True
    ray_node: str = ""  # where it runs; "" unless it is alive
    selector: tuple[tuple[str, str], ...] = ((NODE_ID, ""),)  # the labels that it asks for
    ended_s: float = 0.0
    lived_s: float | None = 0.0  # None if it never started
    was_killed: bool = False  # by `ray.kill`, without `no_restart=False`
    lacked_memory: bool = False
    reason: str = ""


_needs_actors = _needed_to("restart the members of a cluster")


@_needs_actors
def actor_id(handle: Any) -> str:
    return str(handle._actor_id.hex())


def _actor_row(actor: str) -> Any:
    state, wanted = _ray("_private.state").state, _ray().ActorID(bytes.fromhex(actor))
    if (rows := _in_worker(lambda: _gcs().async_get_all_actor_info(actor_id=wanted))) is not None:
        return rows.get(wanted)
    if not (packed := state._connect_and_get_accessor().get_actor_info(wanted)):
        return None
    return _ray("core.generated.gcs_pb2").ActorTableData.FromString(packed)


@_needs_actors
def actor_process(actor: str) -> tuple[str, int] | None:
    """Return the Ray node and the pid of the actor with this id, if it is alive."""
    row = _actor_row(actor)
    return (row.address.node_id.hex(), row.pid) if row and row.state == row.ALIVE else None


@_needs_actors
def actor_record(actor: str) -> ActorRecord:
    """Return Ray's record of the actor with this id."""
    if (row := _actor_row(actor)) is None:
        return ActorRecord()
    if row.state != row.DEAD:
        ray_node = row.address.node_id.hex() if row.state == row.ALIVE else ""
        return ActorRecord(False, ray_node, tuple(row.label_selector.items()))
    died = row.death_cause.actor_died_error_context
    text = "".join(getattr(one, "error_message", "") for _, one in row.death_cause.ListFields())
    return ActorRecord(
        ended_s=row.timestamp / 1000,
        lived_s=(row.end_time - row.start_time) / 1000 if row.start_time else None,
        was_killed=died.reason == died.RAY_KILL,
        lacked_memory=row.death_cause.HasField("oom_context") or "NODE_OUT_OF_MEMORY" in text,
        reason=text.strip().partition("\n")[0][:200],
    )


@_falls_back(False)  # `stop` then ends what an interrupted start has left
def has_job_ended(job: str) -> bool:
    cheaply = {"skip_submission_job_info_field": True, "skip_is_running_tasks_field": True}
    if (rows := _in_worker(lambda: _gcs().async_get_all_job_info(**cheaply))) is not None:
        return any(row.job_id.hex() == job and row.is_dead for row in rows.values())
    return any(one["JobID"] == job and one["IsDead"] for one in _ray("_private.state").jobs())


@_falls_back({}, "keep a job's setup hook from the members")
def no_setup_hook() -> Mapping[str, str]:
    """Return the variables that keep a worker from running a job's `worker_process_setup_hook`."""
    return {_ray("_private.ray_constants").WORKER_PROCESS_SETUP_HOOK_ENV_VAR: ""}


@_falls_back(None, "keep a job's runtime_env from the members")
def create_in(
    fields: Mapping[str, Any], kind: type, options: Mapping[str, Any], args: Sequence[Any]
) -> Any:
    """Create an actor with these fields of a runtime environment, where None is not inherited.

    Returns the actor's handle, or None if the installed version of Ray does not support this.
    """
    # A null overrides the job's value, but `.options` would drop it.
    environment = _ray("runtime_env").RuntimeEnv()
    dict.update(
        environment, {name: one for name, one in fields.items() if name in PACKAGES and one}
    )
    environment.serialize = lambda: json.dumps(dict(fields))
    return _actor_class(kind)._remote(args=args, runtime_env=environment, **options)


@lru_cache(maxsize=8)  # Ray stores each new class for as long as the job's actors live
def _actor_class(kind: type) -> Any:
    return _ray().remote(kind)


def packages_of(environment: Mapping[str, Any]) -> set[str]:
    """Return the archives of a runtime environment that are stored in Ray's head."""
    named = [environment.get("working_dir"), *(environment.get("py_modules") or ())]
    return {one for one in named if isinstance(one, str) and one.startswith("gcs://")}


@_falls_back(None, "keep the members' code after a restart of Ray's head")
def pin_package(uri: str) -> None:
    """Keep Ray from deleting a package, until its head restarts."""
    _ray(KV)._pin_runtime_env_uri(uri, expiration_s=PIN_S)


@_falls_back("", "place members without reserving a byte of Ray's resource `memory`")
def implicit_resource(name: str) -> str:
    """Return a resource of which every Ray node has 1. No placement group may use it."""
    return f"{_ray('_raylet').IMPLICIT_RESOURCE_PREFIX}{name}"


@_falls_back(True)  # too few machines are then requested, rather than too many
def autoscaler_reads_labels() -> bool:
    return bool(_ray("autoscaler.v2.utils").is_autoscaler_v2(True))


@_falls_back(None, "isolate a test's tasks and actors")
def pass_to_workers(variables: Callable[[], Mapping[str, str]]) -> None:
    """Add the present `variables()` to the environment of each task and actor that we create."""
    serialize, parse = _ray("_private.utils").get_runtime_env_info, _ray("runtime_env").RuntimeEnv

    def wrap(kind: Any) -> None:
        submit = kind._remote

        @wraps(submit)
        def submit_with_variables(*args: Any, **options: Any) -> Any:
            if added := variables():
                given = dict(options.get("runtime_env") or {})
                given["env_vars"] = {**(given.get("env_vars") or {}), **added}
                options["runtime_env"] = parsed = parse(**given)
                if "serialized_runtime_env_info" in options:  # a task's cached copy
                    options["serialized_runtime_env_info"] = serialize(parsed, serialize=True)
            return submit(*args, **options)

        kind._remote = submit_with_variables

    wrap(_ray("remote_function").RemoteFunction)
    wrap(_ray("actor").ActorClass)


# --- the current task -------------------------------------------------------------------------

_needs_task = _needed_to("recognise a rerun of first_seen that has no call_id")


@_needs_task
def is_worker(context: Any) -> bool:
    """Return whether Ray's runtime context is that of a worker, not of a driver."""
    return bool(context.worker.mode == _ray().WORKER_MODE)


@_needs_task
def session_name(context: Any) -> str:
    return str(context.get_session_name())


@_needs_task
def task_attempt(context: Any) -> int:
    return int(context.worker.core_worker.get_current_task_attempt_number())


@_needs_task
def is_subtask(context: Any) -> bool:
    return bool(context.worker.core_worker.get_task_depth() > 1)


@_needs_task
def is_async_actor(context: Any) -> bool:
    return bool(context.worker.core_worker.current_actor_is_asyncio())


# --- output: without these, a driver only sees more or fewer messages -------------------------


@_falls_back(None)
def keep_output_from_drivers() -> None:
    """Keep the output of this worker in its log files only. Does nothing in other processes."""
    if task_worker() is not None:
        for descriptor in (1, 2):
            with suppress(OSError):  # a full disk
                os.write(descriptor, NO_JOB)


@_falls_back(None)
def filter_messages(pattern: type) -> None:
    """Replace the regex that selects which log lines Ray hides with `pattern(old_regex)`."""
    lines = _ray("_private.ray_logging").stdout_deduplicator
    if not isinstance(lines.skip_re, pattern):
        lines.skip_re = pattern(lines.skip_re)


@_falls_back(None)
def print_messages_to_stderr() -> None:
    """Make Ray print its messages for this driver, such as that of a dead machine, to stderr."""
    worker = _ray("_private.worker")
    original = getattr(worker.print_worker_logs, "__wrapped__", worker.print_worker_logs)

    @wraps(original)
    def to_stderr(data: object, print_file: object, *args: object, **options: object) -> None:
        original(data, sys.stderr, *args, **options)

    worker.print_worker_logs = to_stderr


@_falls_back(None)
def task_worker() -> object:
    """Return Ray's internal Worker object if this process runs tasks or an actor, or else None."""
    if not _ray().is_initialized():
        return None
    worker = _ray().get_runtime_context().worker
    return worker if worker.mode == _ray().WORKER_MODE else None


@_falls_back(("", "", False))
def job_and_actor() -> tuple[str, str, bool]:
    """Return the names of this process's job and actor, and whether Ray has started it."""
    context = _ray().get_runtime_context()
    worker, job = context.worker, context.get_job_id()
    if submitted := worker.core_worker.get_job_config().metadata.get("job_submission_id"):
        job = f"{job} ({submitted})"
    if worker.mode != _ray().WORKER_MODE or not (actor_id := context.get_actor_id()):
        return job, "", worker.mode == _ray().WORKER_MODE
    instance = worker.actors.get(worker.actor_id)
    kind = getattr(type(instance), "__ray_actor_class__", type(instance)).__name__
    return job, context.get_actor_name() or f"{kind} {actor_id[:8]}", True


@_falls_back(False)
def in_async_actor() -> bool:
    """Return whether this process is an actor with an event loop."""
    worker = sys.modules["ray._private.worker"].global_worker
    return bool(worker.connected and worker.core_worker.current_actor_is_asyncio())


@_falls_back(None)
def tell_driver(worker: Any, text: str, wall_s: float) -> None:
    """Print `text` in the output of this job's Ray driver. `worker` is Ray's internal Worker."""
    job = worker.current_job_id
    if not worker.core_worker.get_current_root_detached_actor_id().is_nil():
        job = job.nil()  # all drivers, because a detached actor outlives its own
    worker.core_worker.push_error(job, "dynamo_ray", text, wall_s)


@_falls_back(None)
def tell_ancestors_driver(text: str, timeout_s: int) -> None:
    """From a subprocess of a Ray task, print `text` in the output of the task's driver."""
    psutil = _ray("_private.services").psutil  # Ray's own copy
    words = psutil.Process(int(os.environ["RAY_RAYLET_PID"])).cmdline()
    flags = dict(word.split("=", 1) for word in words if "=" in word)
    job = _job_of([one.pid for one in psutil.Process().parents()], Path(flags["--log_dir"]))
    connect = _ray("_raylet").GcsClient
    gcs = connect(address=flags["--gcs-address"], cluster_id=flags.get("--cluster-id"))
    gcs.publish_error(job.hex().encode(), "dynamo_ray", text, job, timeout_s)


def _job_of(pids: list[int], logs: Path) -> Any:
    """Return the job id of the first Ray worker in `pids`, or else the nil id (all jobs)."""
    # RAY_JOB_ID is empty in a worker that Ray started in advance, but its log names the job.
    for pid in pids:
        for log in logs.glob(f"worker-*-{pid}.out"):
            with log.open("rb") as file:
                if found := JOB.search(file.read(2**16)):
                    return _ray().JobID.from_hex(found[1].decode())
    return _ray().JobID.nil()
