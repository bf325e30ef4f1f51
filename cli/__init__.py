"""The `dynamo-ray` command-line tool, installed as the package `dynamo_ray_cli`.

entry.py is the entry point, and main.py has the commands. These import slow modules (Ray, pyarrow,
uvloop) only when they run, so that `--help` and `get` start quickly.
"""

from .interrupts import silent_interrupt

with silent_interrupt():
    import dynamo_ray  # noqa: F401 (keeps the old paths of modules importable)
