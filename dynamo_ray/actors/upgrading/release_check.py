"""Functions that an upgrade runs inside a member's process, to check its release and environment.

The member may run the previous release, so the functions are pickled by value. Each takes the
member's actor as its first argument.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from typing import Any

import ray
from ray import cloudpickle

# Enough for a very busy machine; usually it takes a second.
LOAD_S = 180.0
_PATHS = "import json, sys; sys.path[:] = json.loads(sys.argv[1]);"
_RELEASE = "dynamo_ray.core.release"
# Import everything that a member loads, to notice a half-finished installation.
_IMPORT_CODE = (
    " import dynamo_ray.actors.members, dynamo_ray.server.node.server,"
    f" dynamo_ray.server.coordinator.server, {_RELEASE} as release;"
    " print(release.VERSION, getattr(release, 'PROTOCOL', 0))"
)
_PREFLIGHT_CODE = " from dynamo_ray.actors.tls_preflight import answer; answer()"


def running(actor: Any, label: str) -> dict[str, Any]:
    """Return the release, protocol, machine name and encryption mode of `actor`.

    Must run in that Ray actor's process. The machine name is read from the Ray node label `label`.
    """
    machine = ray.get_runtime_context().get_node_labels().get(label) or socket.gethostname()
    version = str(getattr(sys.modules.get("dynamo_ray"), "__version__", ""))
    encrypt = os.environ.get("DYNAMO_RAY_ENCRYPT", "")
    return {
        "runs": version,
        "level": getattr(sys.modules.get(_RELEASE), "PROTOCOL", 0),
        "machine": machine,
        "encrypt": encrypt,
    }


def environment(actor: Any) -> dict[str, Any]:
    """Return the member's `runtime_env`, which it keeps if it gets a new actor."""
    return {name: one for name, one in ray.get_runtime_context().runtime_env.items() if one}


def installed(actor: Any) -> dict[str, Any]:
    """Return the release and protocol that the member would run after a restart."""
    output, problem = _run_python(_IMPORT_CODE)
    if output and not problem:
        *_, version, level = output.split()
        return {"installed": version, "installed_level": int(level), "problem": ""}
    return {"installed": "", "problem": problem or "importing it printed no version"}


def tried(actor: Any, encrypt: str, host: str, others: dict[str, str]) -> dict[str, str]:
    """Test in a new process whether this member's machine can use the encryption mode `encrypt`.

    `host` is the member's address, and `others` maps the other machines to their CA certificates.
    Returns {"problem": error message or "", "authority": this machine's CA certificate}.
    """
    arguments = {"encrypt": encrypt, "host": host, "others": others}
    output, problem = _run_python(_PREFLIGHT_CODE, json.dumps(arguments))
    return {"problem": problem, "authority": ""} if problem else dict(json.loads(output))


def _run_python(code: str, stdin: str = "") -> tuple[str, str]:
    """Run Python code in a subprocess. Return (stdout, error message), with "" for no error."""
    command = [sys.executable, "-c", _PATHS + code, json.dumps(list(map(str, sys.path)))]
    try:
        done = subprocess.run(
            command, input=stdin.encode(), capture_output=True, timeout=LOAD_S, check=False
        )
    except subprocess.TimeoutExpired:
        return "", f"importing dynamo_ray took longer than {LOAD_S:g} s"
    except OSError as error:
        return "", str(error)
    output = done.stdout.decode(errors="replace").strip()
    if done.returncode == 0:
        return output, ""
    errors = done.stderr.decode(errors="replace").strip().splitlines()
    return output, errors[-1] if errors else f"exit code {done.returncode}"


class UpgradeLock:
    """A named actor that acts as a cluster's upgrade lock. Ray kills it when its creator exits."""


cloudpickle.register_pickle_by_value(sys.modules[__name__])  # type: ignore[no-untyped-call]
