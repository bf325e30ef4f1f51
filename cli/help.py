"""Typer subclasses that format `--help` and suggest corrections for mistyped commands.

Typer's own help is divided into sections only on a terminal. When piped, it is flat and truncated.
"""

import re
from collections.abc import Iterable
from difflib import get_close_matches
from typing import Any

from typer.core import TyperCommand, TyperGroup

# The sections of the list of commands, as in docs/reference/cli.md.
SECTIONS = (
    CLUSTERS := "Clusters",
    MONITORING := "Monitoring",
    MEMBERS := "Nodes and coordinators",
    PARTITIONS := "Partitions and copies",
    DIRECTORIES := "Data directories",
    BACKUPS := "Backups",
    KEYS := "Keys",
    DEMO := "Demo and simulator",
)

# What users of other tools may type for a command.
_OTHER_NAMES = {
    "put": ["set"],
    "keys": ["list", "ls", "scan"],
    "add": ["incr"],
    "delete": ["del", "rm", "remove", "unset"],
    "load": ["import"],
    "dump": ["export"],
    "start": ["create", "init"],
    "status": ["health", "info", "nodes", "node list", "node ls", "coordinator list"],
    "node remove": ["node delete", "node rm", "decommission"],
    "coordinator scale": ["coordinator add", "coordinator remove"],
    "ring commit": ["rebalance", "ring rebalance"],
    "backup list": ["backup ls"],
}
SYNONYMS = {other: command for command, others in _OTHER_NAMES.items() for other in others}


class _Sections:
    def __init__(self: Any, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.short_help = re.split(r"(?<=\.) ", " ".join((self.help or "").split()))[0]

    def format_options(self: Any, ctx: Any, formatter: Any) -> None:
        sections: dict[str, list[tuple[str, str]]] = {"Arguments": [], "Options": []}
        for one in self.get_params(ctx):
            if row := one.get_help_record(ctx):
                default = "Arguments" if one.param_type_name == "argument" else "Options"
                sections.setdefault(_section_of(one) or default, []).append(row)
        for name in self.list_commands(ctx) if isinstance(self, Group) else ():
            one = self.commands[name]
            sections.setdefault(_section_of(one) or "Commands", []).append((name, one.short_help))
        for title, rows in sections.items():
            if rows:
                with formatter.section(title):
                    formatter.write_dl(rows)


class Command(_Sections, TyperCommand):
    """A command whose help has sections, and whose summary is its first sentence."""


class Group(_Sections, TyperGroup):
    """A command group whose help has sections, and which suggests fixes for mistyped commands."""

    def list_commands(self, ctx: Any) -> list[str]:
        order = ("", *SECTIONS)
        return sorted(self.commands, key=lambda name: order.index(_section_of(self.commands[name])))

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        if args[0] not in self.commands and not ctx.resilient_parsing:
            group = f"{self.name} " if ctx.parent else ""
            if meant := _suggestions(group, args[0], paths_of(ctx.find_root().command)):
                others = " or ".join(map(repr, meant))
                ctx.fail(f"No such command {group + args[0]!r}. Did you mean {others}?")
        return super().resolve_command(ctx, args)


def paths_of(group: Any) -> list[str]:
    """Return the full names of all commands below a group, such as `node` and `node add`."""
    paths = []
    for name, one in getattr(group, "commands", {}).items():
        paths += [name, *(f"{name} {inner}" for inner in paths_of(one))]
    return paths


def _suggestions(group: str, word: str, paths: list[str]) -> list[str]:
    """Suggest commands for the unknown `word`. `group` is the command group before it, or ""."""

    def ending_in(words: Iterable[str]) -> list[str]:
        return [path for last in words for path in paths if path.split()[-1] == last]

    synonym = [SYNONYMS[group + word]] if group + word in SYNONYMS else []
    if group and (synonym or word in paths):
        return synonym or [word]
    beside = {path.removeprefix(group).split()[0] for path in paths if path.startswith(group)}
    anywhere = {path.split()[-1] for path in paths}
    return (
        synonym + ending_in([word])
        or [group + close for close in get_close_matches(word, beside, cutoff=0.8)]
        or ending_in(get_close_matches(word, anywhere, cutoff=0.8))
    )


def _section_of(item: Any) -> str:
    title = getattr(item, "rich_help_panel", None)
    return title if isinstance(title, str) else ""
