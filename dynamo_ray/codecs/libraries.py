"""Keeps the modules that codecs use, because Python forgets all before a `__del__` at exit."""

import atexit
import sys
from importlib import import_module
from typing import Any

_kept: dict[str, Any] = {}


def load(name: str) -> Any:
    """Return a module, and import it if necessary."""
    return _kept.get(name) or _kept.setdefault(name, import_module(name))


def if_imported(name: str) -> Any:
    """Return a module if the program has imported it, or else None."""
    return sys.modules.get(name) or _kept.get(name)


@atexit.register
def _keep_imported() -> None:
    _kept.update({name: one for name in ("numpy", "pyarrow") if (one := if_imported(name))})
