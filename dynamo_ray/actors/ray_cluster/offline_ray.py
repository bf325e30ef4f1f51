"""Starts Ray without its requests to cloud metadata servers and its usage statistics service.

Ray has no setting that stops these requests, so this module patches two of Ray's functions in the
process that starts a Ray node. Running this file as a script runs the patched `ray` command.
"""

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Any

# -P keeps this folder, whose modules could hide others, out of sys.path.
RAY_COMMAND = (sys.executable, "-P", __file__)
"""Use this command in place of `ray`."""


@contextmanager
def offline(has_dashboard: bool = False) -> Iterator[None]:
    """Within this context, Ray starts without contacting cloud metadata and usage servers.

    As a side effect, the Ray node gets no TPU type and topology labels. With `has_dashboard`, Ray's
    API server runs, and still contacts those servers.
    """
    with ExitStack() as block:
        _ray_internals().stay_offline(block, has_dashboard)
        yield


def _ray_internals() -> Any:
    """Load ray_internals.py by path, as `import dynamo_ray` may fail or find another release."""
    import ray  # noqa: F401 (ray_internals does not load it)

    path = Path(__file__).parents[2] / "ray_adapter/ray_internals.py"
    spec = spec_from_file_location("ray_internals", path)
    assert spec is not None and spec.loader is not None
    spec.loader.exec_module(module := module_from_spec(spec))
    return module


if __name__ == "__main__":
    with offline(), ExitStack() as patches:
        _ray_internals().skip_wait_for_agent(patches)
        _ray_internals().skip_missing_metrics_agent(patches)
        _ray_internals().start_workers_directly(patches)
        _ray_internals().command_line()(prog_name="ray")
