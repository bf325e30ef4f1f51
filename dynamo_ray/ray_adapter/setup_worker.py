"""A script that takes the place of Ray's `setup_worker.py`, in a Ray that dynamo_ray starts.

Ray runs it before each worker with a `runtime_env`. Ray's own imports all of Ray, which takes as
long as the worker's start. This one only sets variables, and leaves all other cases to that one,
to which the link `setup_worker.py.usual` leads. It must keep its name, by which the raylet skips
it, and import nothing of dynamo_ray.
"""

import json
import os
import sys

CONTEXT, LANGUAGE = "--serialized-runtime-env-context=", "--language="


def plain_variables(arguments: list[str]) -> dict[str, str] | None:
    """Return a worker's variables, or None if its environment needs more than setting them."""
    contexts = [one.removeprefix(CONTEXT) for one in arguments if one.startswith(CONTEXT)]
    if len(contexts) != 1 or f"{LANGUAGE}PYTHON" not in arguments:
        return None
    context = json.loads(contexts[0])
    variables: dict[str, str] = context.pop("env_vars", None) or {}
    if context.pop("py_executable", None) not in (None, sys.executable) or any(context.values()):
        return None
    return None if any("$" in one for one in variables.values()) else variables


def main(arguments: list[str]) -> None:
    if (variables := plain_variables(arguments)) is None:
        os.execv(sys.executable, [sys.executable, os.readlink(f"{__file__}.usual"), *arguments])
    rest = [one for one in arguments if not one.startswith((CONTEXT, LANGUAGE))]
    os.execve(sys.executable, [sys.executable, *rest], os.environ | variables)


if __name__ == "__main__":
    main(sys.argv[1:])
