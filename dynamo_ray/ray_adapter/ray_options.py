"""The options that `start` and `attach` pass to `ray.init`."""

import logging
import warnings
from collections.abc import Mapping
from copy import copy
from typing import Any, TypedDict


class AttachOptions(TypedDict, total=False):
    """The options of `ray.init` for joining a Ray cluster."""

    namespace: str | None
    runtime_env: Mapping[str, Any] | None
    job_config: Any
    log_to_driver: bool | None
    configure_logging: bool
    logging_level: int | str
    logging_format: str | None
    logging_config: Any
    ignore_reinit_error: bool
    _node_ip_address: str
    _temp_dir: str


class StartOptions(AttachOptions, total=False):
    """The `ray.init` options that `start` accepts, for joining Ray or for starting it locally."""

    num_cpus: int | None
    num_gpus: int | None
    resources: dict[str, float] | None
    labels: dict[str, str] | None
    object_store_memory: int | None
    object_spilling_directory: str | None
    include_dashboard: bool | None
    dashboard_host: str
    dashboard_port: int | None
    enable_resource_isolation: bool
    cgroup_path: str | None
    system_reserved_cpu: float | None
    system_reserved_memory: int | None
    proxy_server_url: str | None
    _system_config: dict[str, Any] | None


# For calls such as `connect`, which join Ray only as a side effect.
IMPLICIT: Mapping[str, Any] = {"logging_level": logging.ERROR}
QUIET: Mapping[str, Any] = {**IMPLICIT, "log_to_driver": False}
_defaults: dict[str, Any] = {}


def keep_quiet() -> None:
    """Hide Ray's messages and the output of workers, for example in the command-line tool."""
    _defaults.update(QUIET)
    warnings.filterwarnings("ignore", category=FutureWarning, module=r"ray\.")


def is_quiet() -> bool:
    return bool(_defaults)


def with_defaults(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments for `ray.init`: this module's defaults, overridden by `options`."""
    merged = {**_defaults, **options}
    if "runtime_env" in merged:  # Ray replaces the paths in it, and a later call compares it
        merged["runtime_env"] = _copied(merged["runtime_env"])
    return merged


def _copied(given: Any) -> Any:
    """Copy nested dicts and lists, but not what they hold, which may be a module."""
    if isinstance(given, list):
        return [*map(_copied, given)]
    if isinstance(given, dict):
        given = copy(given)
        dict.update(given, {name: _copied(one) for name, one in given.items()})
    return given
