"""Options shared by many commands.

Related options form an option group, which is a frozen dataclass with one option per field. A
command function takes the group as one parameter, and registration.py expands it into separate
options for Typer. The group's PANEL is the title of its section in `--help`.
"""

from dataclasses import dataclass
from functools import partial
from typing import Any

import typer

from dynamo_ray.profiles.files import list_profiles
from dynamo_ray.profiles.lookup import known_clusters

from .durations import EXAMPLES, checked_seconds

TTL_MAX_S = 100 * 366 * 24 * 3600  # copied from the library, which is slow to import

QUORUM, EXACT_KEYS = "Quorum", "Exact keys"


def option(
    help: str, *names: str, default: Any = None, empty: bool = False, **settings: Any
) -> Any:
    """Declare a Typer option. It rejects an empty string unless `empty` is true.

    An empty string often comes from an unset shell variable, and as a prefix it matches every key.
    So set `empty` only if an accidental "" cannot make the command change the wrong thing.

    With the metavar SECONDS, an option or argument also takes units, as in `10m`.
    """
    return _completed(typer.Option(default, *names, help=help, **settings), empty)


def flag(help: str, *names: str, **settings: Any) -> Any:
    return typer.Option(False, *names, help=help, **settings)


def argument(help: str, default: Any = None, empty: bool = False, **settings: Any) -> Any:
    return _completed(typer.Argument(default, help=help, **settings), empty)


def _completed(info: Any, empty: bool) -> Any:
    info.may_be_empty = empty
    if info.metavar == "SECONDS":
        info.parser = partial(checked_seconds, info.min, info.max)  # Typer then checks no range
        info.help += f" Also takes {EXAMPLES}."
    return info


def required(metavar: str, help: str, **settings: Any) -> Any:
    return argument(help, ..., metavar=metavar, **settings)


def running_names(incomplete: str) -> list[str]:
    return [name for name in list_profiles() if name.startswith(incomplete)]


def known_names(incomplete: str) -> list[str]:
    return [name for name in known_clusters() if name.startswith(incomplete)]


@dataclass(frozen=True, slots=True)
class Target:
    PANEL = "Which cluster"

    cluster: str | None = option(
        "The cluster's name (or $DYNAMO_RAY_CLUSTER). Defaults to the only running cluster.",
        "--cluster",
        "-c",
        metavar="NAME",
        autocompletion=running_names,
        empty=True,
    )
    address: str | None = option(
        "Connect by address instead of by name. Separate several addresses with commas.",
        metavar="HOST:PORT",
        empty=True,
    )
    token: str | None = option(
        "The client token or the read-only one. $DYNAMO_RAY_TOKEN is safer, because other users of "
        "this machine can read your command line.",
        metavar="TOKEN",
        empty=True,
    )


@dataclass(frozen=True, slots=True)
class TimedTarget(Target):
    """The target of a command that was given --timeout, which also limits its connecting."""

    timeout_s: float = 0.0


TIMEOUT = option(
    "How long to wait for an answer. Defaults to the cluster's times.timeout_s.",
    metavar="SECONDS",
    min=0.001,
    max=3599,
    rich_help_panel=QUORUM,
)


@dataclass(frozen=True, slots=True)
class Quorum:
    PANEL = QUORUM

    strict: bool = flag("Count only owners for the quorum, not stand-ins.")
    timeout: float | None = TIMEOUT


@dataclass(frozen=True, slots=True)
class Change:
    PANEL = "Changes"

    yes: bool = flag("Do not ask for confirmation.", "--yes", "-y")
    dry_run: bool = flag("Show what would happen, and change nothing.")


W = option(
    "Number of nodes that must acknowledge the write. Defaults to the cluster's W.",
    "-w",
    "--write",
    metavar="W",
    min=1,
    rich_help_panel=QUORUM,
)
TTL = option("The value expires after this time.", metavar="SECONDS", min=0.001, max=TTL_MAX_S)
EXACT = flag("Use exact keys: linearizable, in their own namespace.", rich_help_panel=EXACT_KEYS)
IF_ABSENT = flag("Write only if the key has no value.", rich_help_panel=EXACT_KEYS)
IF_VERSION = option(
    "Change the key only if its version is N, as printed by `get --exact --json`.",
    metavar="N",
    min=0,
    max=2**63 - 1,
    rich_help_panel=EXACT_KEYS,
)
NAME = argument("The cluster's name.", metavar="NAME", autocompletion=running_names)
JSON = flag("Print the result as JSON.", "--json")
NO_KEY = "missing KEY; specify a key, or --prefix TEXT for all keys that begin with TEXT"
ONE_KEY = argument("The key, as text.", metavar="KEY", empty=True)
KEY = required("KEY", "The key, as text.", empty=True)  # the cluster checks the key


def key_bytes(key: str) -> bytes:
    """Encode a key from the command line to its original bytes, even if they are not UTF-8."""
    return key.encode(errors="surrogateescape")
