"""The name `dynamo_ray_cli` in an editable install: its modules are those of the folder `cli`.

A wheel renames the folder. An editable install can only put folders on the path, and a symbolic
link in this place would make the source archive leave `cli` out (it visits no folder twice).
"""

# Nothing else is imported here: until main.py has its first lines behind it, Ctrl-C is a traceback.
from os.path import abspath, dirname

__path__ = [dirname(dirname(dirname(abspath(__file__)))) + "/cli"]

from dynamo_ray_cli.interrupts import silent_interrupt

with silent_interrupt():
    import dynamo_ray  # noqa: F401 (keeps the old paths of modules importable)
