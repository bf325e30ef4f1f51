"""All uses of Ray's private API, each with a fallback or a refusal for a release that lacks it."""

from __future__ import annotations

import os
import sys
from contextlib import suppress

NO_JOB = b":job_id:ffffffff\n"


def keep_output_from_drivers() -> None:
    """Keep this actor's output in its log files only. Fallback: its creator's driver shows it."""
    ray = sys.modules.get("ray")
    if ray and ray.is_initialized() and "RAY_RAYLET_PID" in os.environ:
        # Ray sends each line of a log to the job that the last such marker names.
        for descriptor in (1, 2):
            with suppress(OSError):  # a full disk
                os.write(descriptor, NO_JOB)
