"""Options shared by many commands, and helpers that register commands with Typer.

Related options form an option group, which is a frozen dataclass with one option per field. A
command function takes the group as one parameter, and `command` expands it into separate options
for Typer. The group's PANEL is the title of its section in `--help`.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, fields, is_dataclass, replace
from functools import wraps
from typing import Annotated, Any, get_type_hints

import typer

from .completion import completer_for
from .help import Command, Group
from .interrupts import silent_interrupt

TTL_MAX_S = 100 * 366 * 24 * 3600  # copied from the library, which is slow to import

# Marks a parameter that accepts "", as a script passes for an unset variable. Use it only where
# an empty value cannot make the command modify something that the user did not name.
EMPTY = "may be empty"
QUORUM, EXACT_KEYS = "Quorum", "Exact keys"


def option(
    help: str, *names: str, default: Any = None, empty: bool = False, **settings: Any
) -> Any:
    """Declare a Typer option. If `empty` is true, the option accepts an empty string."""
    info: Any = typer.Option(default, *names, help=help, **settings)
    info.may_be_empty = empty
    return info


def flag(help: str, *names: str, **settings: Any) -> Any:
    return typer.Option(False, *names, help=help, **settings)


def argument(help: str, default: Any = None, empty: bool = False, **settings: Any) -> Any:
    info: Any = typer.Argument(default, help=help, **settings)
    info.may_be_empty = empty
    return info


def running_clusters(incomplete: str) -> list[str]:
    from dynamo_ray.profiles.files import list_profiles

    return [name for name in list_profiles() if name.startswith(incomplete)]


def known_clusters(incomplete: str) -> list[str]:
    from dynamo_ray.profiles.lookup import known_clusters as known

    return [name for name in known() if name.startswith(incomplete)]


@dataclass(frozen=True, slots=True)
class Target:
    PANEL = "Which cluster"

    cluster: str | None = option(
        "The cluster's name (or $DYNAMO_RAY_CLUSTER). Defaults to the only running cluster.",
        "--cluster",
        "-c",
        metavar="NAME",
        autocompletion=running_clusters,
        empty=True,
    )
    address: str | None = option(
        "Connect by address instead of by name. Separate several addresses with commas.",
        metavar="HOST:PORT",
        empty=True,
    )
    token: str | None = option(
        "The client token for --address. $DYNAMO_RAY_TOKEN is safer, because other users of this "
        "machine can read your command line.",
        metavar="TOKEN",
        empty=True,
    )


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
    "Number of replicas that must acknowledge the write. Defaults to the cluster's W.",
    "-w",
    "--write",
    metavar="W",
    min=1,
    rich_help_panel=QUORUM,
)
TTL = option("The value expires after this time.", metavar="SECONDS", min=0.001, max=TTL_MAX_S)
EXACT = flag(
    "Use exact (linearizable) keys, which have their own namespace.", rich_help_panel=EXACT_KEYS
)
IF_ABSENT = flag("Write only if the key has no value.", rich_help_panel=EXACT_KEYS)
IF_VERSION = option(
    "Change the key only if its version is N, as printed by `get --exact --json`.",
    metavar="N",
    min=0,
    max=2**63 - 1,
    rich_help_panel=EXACT_KEYS,
)
NAME = argument("The cluster's name.", metavar="NAME", autocompletion=running_clusters)
JSON = flag("Print the result as JSON.", "--json")
NO_KEY = "missing KEY; specify a key, or --prefix TEXT for all keys that begin with TEXT"
ONE_KEY = argument("The key, as text.", metavar="KEY", empty=True)
Key = Annotated[
    str,
    typer.Argument(metavar="KEY", help="The key, as text."),
    EMPTY,  # the cluster checks the key
]
NEGATIVE = re.compile(r"^-\d*\.?\d+$")
# Lets negative numbers through as arguments. _StrictArguments still rejects unknown options.
SETTINGS = {"ignore_unknown_options": True}
_KEYWORD = inspect.Parameter.KEYWORD_ONLY


def key_bytes(key: str) -> bytes:
    """Encode a key from the command line to its original bytes, even if they are not UTF-8."""
    return key.encode(errors="surrogateescape")


class _StrictArguments:
    """A command mixin that rejects empty strings as arguments and option values.

    This guards against unset shell variables: `stop "$NAME"` must not act like a plain `stop`.
    """

    may_be_empty: frozenset[str] = frozenset()  # the parameters that are annotated with EMPTY

    def parse_args(self: Any, ctx: Any, args: list[str]) -> list[str]:
        parser = self.make_parser(ctx)
        # Refuse unknown options here, because the parser ignores them to allow negative numbers.
        parser.ignore_unknown_options = False
        typed, extra, _ = parser.parse_args([NEGATIVE.sub("0", one) for one in args])
        takes_cluster = any("--cluster" in one.opts for one in self.get_params(ctx))
        if takes_cluster and extra and not (ctx.allow_extra_args or ctx.resilient_parsing):
            if extra[0] in known_clusters(""):  # typed as an argument, as for `start` and `stop`
                ctx.fail(f"this command takes the cluster name as an option: use -c {extra[0]}")
        for one in self.get_params(ctx):
            value = typed.get(one.name)
            is_empty = "" in value if isinstance(value, (list, tuple)) else value == ""
            if is_empty and one.default != "" and one.name not in self.may_be_empty:
                raise typer.BadParameter("must not be empty; is a shell variable unset?", ctx, one)
        return super().parse_args(ctx, args)  # type: ignore[misc, no-any-return]


def _strict_class(kind: type, function: Callable[..., Any]) -> Any:
    parameters = inspect.signature(function).parameters.values()
    allowed = [
        one.name
        for one in parameters
        if EMPTY in getattr(one.annotation, "__metadata__", ())
        or getattr(one.default, "may_be_empty", False)
    ]
    return type(kind.__name__, (_StrictArguments, kind), {"may_be_empty": frozenset(allowed)})


def command(
    app: typer.Typer, name: str | None = None, **settings: Any
) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return a decorator that registers a command on `app`. Dataclass parameters become options."""

    def register(function: Callable[..., Any]) -> Callable[..., Any]:
        spread = _expand_groups(function)
        kwargs = {
            "cls": _strict_class(Command, spread),
            "context_settings": SETTINGS,
            **settings,
        }
        app.command(name, **kwargs)(spread)
        return function

    return register


def group(app: typer.Typer, function: Callable[..., Any]) -> None:
    """Make the command group `app` call `function` when no subcommand is given."""

    def alone(ctx: typer.Context, **kwargs: Any) -> Any:
        if ctx.invoked_subcommand is None:
            return spread(ctx=ctx, **kwargs)
        ctx.obj = _build_group(Target, kwargs, ctx.obj)
        return None

    spread = _expand_groups(function)
    _set_signature(alone, list(inspect.signature(spread).parameters.values()))
    alone.__doc__ = function.__doc__
    app.callback(cls=_strict_class(Group, alone), invoke_without_command=True)(alone)


def remember_target(app: typer.Typer, version: Callable[[], None]) -> None:
    """Add --cluster, --address, --token and --version to `app` as global options."""

    def show_version(requested: bool) -> None:
        if requested:
            version()
            raise typer.Exit

    def front(ctx: typer.Context, version: bool, **kwargs: Any) -> None:
        ctx.obj = Target(**kwargs)

    info = typer.Option(
        "--version", "-V", callback=show_version, is_eager=True, help="Show the version."
    )
    parameters = [
        inspect.Parameter("ctx", _KEYWORD, annotation=typer.Context),
        inspect.Parameter("version", _KEYWORD, default=False, annotation=Annotated[bool, info]),
        *_options_of(Target),
    ]
    _set_signature(front, parameters)
    app.callback(cls=_strict_class(Group, front))(front)


def _expand_groups(function: Callable[..., Any]) -> Callable[..., Any]:
    hints = get_type_hints(function, include_extras=True)
    groups: dict[str, type] = {}
    parameters = [inspect.Parameter("ctx", _KEYWORD, annotation=typer.Context)]
    for parameter in inspect.signature(function).parameters.values():
        hint = hints[parameter.name]
        if isinstance(hint, type) and is_dataclass(hint):
            groups[parameter.name] = hint
            parameters += _options_of(hint)
        else:
            _name_flag(parameter.name, parameter.default)
            parameters.append(parameter.replace(annotation=hint, kind=_KEYWORD))

    @wraps(function)
    def call(ctx: typer.Context, **kwargs: Any) -> Any:
        for name, group in groups.items():
            kwargs[name] = _build_group(group, kwargs, ctx.obj)
        result = function(**kwargs)
        return _run_coroutine(result) if inspect.iscoroutine(result) else result

    for parameter in parameters:
        _add_completion(parameter)
    _set_signature(call, parameters)
    return call


def _add_completion(parameter: inspect.Parameter) -> None:
    for info in (parameter.default, *getattr(parameter.annotation, "__metadata__", ())):
        if getattr(info, "metavar", None) and not info.autocompletion:
            info.autocompletion = completer_for(info.metavar)


def _run_coroutine(work: Coroutine[Any, Any, Any]) -> Any:
    try:
        with silent_interrupt():
            import asyncio

            runner = asyncio.Runner()
            runner.get_loop()
        with runner:
            return runner.run(work)
    finally:
        work.close()  # Python warns about a coroutine that Ctrl-C prevented from starting


def _set_signature(function: Any, parameters: list[inspect.Parameter]) -> None:
    function.__signature__ = inspect.Signature(parameters)
    function.__annotations__ = {p.name: p.annotation for p in parameters}


def _name_flag(name: str, info: Any) -> None:
    if getattr(info, "default", None) is False and not info.param_decls:  # avoids Typer's --no-NAME
        info.param_decls = (f"--{name.replace('_', '-')}",)


def _options_of(group: type) -> list[inspect.Parameter]:
    hints = get_type_hints(group, include_extras=True)
    for one in fields(group):
        info: Any = one.default
        _name_flag(one.name, info)
        info.rich_help_panel = getattr(group, "PANEL", info.rich_help_panel)
    return [
        inspect.Parameter(one.name, _KEYWORD, default=one.default, annotation=hints[one.name])
        for one in fields(group)
    ]


def _build_group(group: type, values: dict[str, Any], defaults: Any) -> Any:
    options = group(**{one.name: values.pop(one.name) for one in fields(group)})
    if group is Target and isinstance(defaults, Target):
        missing = {f.name for f in fields(group) if getattr(options, f.name) is None}
        options = replace(options, **{name: getattr(defaults, name) for name in missing})
    return options
