"""Warns about Ray settings that put storage nodes and coordinators at risk.

Ray's defaults assume that a killed worker can simply be rerun. The settings are environment
variables of `ray start`, which every Ray process on that machine inherits.
"""

from collections.abc import Mapping

DAY_S = 86_400
# Members should outlive Ray's head node long enough for an operator to restart it.
HOUR_S = 3_600


def missing(
    settings: Mapping[str, str],
    score: int = 0,
    raylet_score: int = 0,
    *,
    is_open: bool = False,
) -> list[str]:
    """Return a warning, including the fix, for each risky value in Ray's environment `settings`.

    `score` and `raylet_score` are the kernel's `oom_score_adj` of the member and of its raylet.
    `is_open` is True if Ray accepts clients without a token.
    """
    warnings = []
    if score > raylet_score:
        warnings.append(
            "the kernel kills members first when the machine runs out of memory (oom_score_adj"
            f" {score}); start Ray with RAY_worker_oom_score_adjustment=0"
        )
    timeout_s = _number(settings, "RAY_gcs_rpc_server_reconnect_timeout_s", 60)
    if timeout_s < HOUR_S:
        warnings.append(
            f"members stop {timeout_s:g} s after Ray's head node is lost; start Ray with"
            f" RAY_gcs_rpc_server_reconnect_timeout_s={DAY_S}"
        )
    if is_open:
        warnings.append(
            "Ray requires no token, so anyone who reaches its ports can run code and read all data;"
            " run `ray get-auth-token --generate`, and start Ray with RAY_AUTH_MODE=token"
        )
    return warnings


def memory_threshold(settings: Mapping[str, str]) -> float:
    """Return the share of a machine's memory above which Ray's monitor kills workers."""
    return _number(settings, "RAY_memory_usage_threshold", 0.95)


def _number(settings: Mapping[str, str], name: str, default: float) -> float:
    try:
        return float(settings.get(name, default))
    except ValueError:
        return default
