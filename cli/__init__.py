"""The `dynamo-ray` command-line tool, installed as the package `dynamo_ray_cli`.

entry.py is the entry point, and main.py has the commands. These import slow modules (Ray, pyarrow,
uvloop) only when they run, so that `--help` and `get` start quickly.
"""
