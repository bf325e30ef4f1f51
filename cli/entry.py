"""The entry point of `dynamo-ray`, which answers a plain `ready` without loading the commands.

Kubernetes runs that probe every few seconds, and imports would take most of its processor time.
"""

import os
import sys
from contextlib import suppress
from typing import NoReturn

from .interrupts import silent_interrupt

NOT_READY = 9  # Exit.DEGRADED, without importing exits.py


def run() -> NoReturn:
    with silent_interrupt():
        if sys.argv[1:] == ["ready"] and sys.stdout and sys.stdin and sys.stderr:
            with suppress(OSError, UnicodeError):  # the full command tries again, and explains it
                _probe()
        from . import main
    main.run()


def _probe() -> NoReturn:
    from dynamo_ray.monitor.ready import check

    verdict = check()
    os.write(sys.stdout.fileno(), f"{verdict}\n".encode())
    os._exit(0 if verdict.is_ready else NOT_READY)
