"""Registers functions as Typer commands, and expands their option groups (options.py)."""

import asyncio
import inspect
import re
from collections.abc import Callable, Coroutine
from dataclasses import asdict, fields, is_dataclass, replace
from functools import cache, wraps
from pathlib import Path
from typing import Any, get_type_hints

import typer

import dynamo_ray
from dynamo_ray.profiles.files import user_path

from . import streams
from .completion import completer_for
from .exits import UsageError
from .help import Command, Group
from .interrupts import silent_interrupt
from .options import Target, TimedTarget, flag, known_names
from .render import masked_error

NEGATIVE = re.compile(r"^-\d*\.?\d+$")
# Lets negative numbers through as arguments. _StrictArguments still rejects unknown options.
SETTINGS = {"ignore_unknown_options": True}
# The commands for which an empty --address or --token counts as omitted, as they change nothing.
ONLY_READ = {
    *("get", "keys", "wait", "dump", "where", "verify", "status", "logs", "top", "ui", "metrics"),
    *("staleness", "ring", "ring plan", "ring transfers", "repair status"),
}
# The commands that fail if their output is lost, because they have no other effect.
ONLY_PRINT = ONLY_READ - {"wait", "dump"} | {
    *("clusters", "token", "usage", "activity", "version", "data inspect", "data verify"),
    *("backup list", "backup verify", "sim run", "sim soak"),
}
_KEYWORD = inspect.Parameter.KEYWORD_ONLY


class _StrictArguments:
    """A command mixin that rejects empty strings as arguments and option values.

    This guards against unset shell variables: `stop "$NAME"` must not act like a plain `stop`.
    """

    may_be_empty: frozenset[str] = frozenset()  # the parameters that are declared with `empty`

    def invoke(self, ctx: Any) -> Any:
        try:
            return super().invoke(ctx)  # type: ignore[misc]
        except Exception as error:
            if hasattr(error, "format_message"):  # a usage error, which Typer prints itself
                vars(error)["message"] = masked_error(vars(error)["message"])
            raise

    def parse_args(self: Any, ctx: Any, args: list[str]) -> list[str]:
        parser = self.make_parser(ctx)
        # Refuse unknown options here, because the parser ignores them to allow negative numbers.
        parser.ignore_unknown_options = False
        typed, extra, _ = parser.parse_args([NEGATIVE.sub("0", one) for one in args])
        takes_cluster = any("--cluster" in one.opts for one in self.get_params(ctx))
        if takes_cluster and extra and not (ctx.allow_extra_args or ctx.resilient_parsing):
            if extra[0] in known_names(""):  # typed as an argument, as for `start` and `stop`
                ctx.fail(f"this command takes the cluster name as an option: use -c {extra[0]}")
        for one in self.get_params(ctx):
            value = typed.get(one.name)
            is_empty = "" in value if isinstance(value, (list, tuple)) else value == ""
            if is_empty and one.default != "" and one.name not in self.may_be_empty:
                raise typer.BadParameter("must not be empty; is a shell variable unset?", ctx, one)
        return super().parse_args(ctx, args)  # type: ignore[misc, no-any-return]


def _strict_class(kind: type, function: Callable[..., Any]) -> Any:
    parameters = inspect.signature(function).parameters.values()
    allowed = [one.name for one in parameters if getattr(one.default, "may_be_empty", False)]
    return type(kind.__name__, (_StrictArguments, kind), {"may_be_empty": frozenset(allowed)})


def command(
    app: typer.Typer, function: Callable[..., Any], name: str | None = None, **settings: Any
) -> None:
    """Register `function` as a command of `app`, expanding dataclass parameters to options."""
    spread = _expand_groups(function)
    kind = _strict_class(Command, spread)
    name = (name or function.__name__).rstrip("_").replace("_", "-")
    app.command(name, cls=kind, context_settings=SETTINGS, **settings)(spread)


def group(app: typer.Typer, function: Callable[..., Any]) -> None:
    """Make the command group `app` call `function` when no subcommand is given."""
    spread = _expand_groups(function)

    @wraps(spread)
    def alone(ctx: typer.Context, **kwargs: Any) -> None:
        if ctx.invoked_subcommand is None:
            spread(ctx=ctx, **kwargs)
        else:
            ctx.obj = _build_group(Target, kwargs, ctx.obj)

    app.callback(cls=_strict_class(Group, alone), invoke_without_command=True)(alone)


def remember_target(app: typer.Typer) -> None:
    """Add --cluster, --address, --token and --version to `app` as global options."""

    def show_version(requested: bool) -> None:
        if requested:
            print(f"dynamo-ray {dynamo_ray.__version__}")
            raise typer.Exit

    asked = flag("Show the version.", "--version", "-V", callback=show_version, is_eager=True)

    @_expand_groups
    def front(*, ctx: typer.Context, version: bool = asked, target: Target) -> None:
        ctx.obj = target

    app.callback(cls=_strict_class(Group, front))(front)


def _expand_groups(function: Callable[..., Any]) -> Callable[..., Any]:
    hints = get_type_hints(function)
    groups: dict[str, type] = {}
    parameters = [inspect.Parameter("ctx", _KEYWORD, annotation=typer.Context)]
    for parameter in inspect.signature(function).parameters.values():
        hint = hints[parameter.name]
        if isinstance(hint, type) and is_dataclass(hint):
            groups[parameter.name] = hint
            parameters += _options_of(hint)
        elif hint is not typer.Context:
            _name_flag(parameter.name, parameter.default)
            parameters.append(parameter.replace(annotation=hint, kind=_KEYWORD))

    @wraps(function)
    def call(ctx: typer.Context, **kwargs: Any) -> Any:
        kwargs = {name: _expanded(value) for name, value in kwargs.items()}
        if ctx.invoked_subcommand is None:
            streams.results = _result_streams(_typed_name(ctx), kwargs)
        timeout_s = kwargs["timeout"] if _was_typed(ctx, "timeout") else None
        for name, group in groups.items():
            kwargs[name] = _build_group(group, kwargs, ctx.obj)
        if timeout_s is not None and "target" in groups:
            kwargs["target"] = TimedTarget(**asdict(kwargs["target"]), timeout_s=timeout_s)
        if "target" not in groups and "ctx" not in hints:
            _refuse_target(ctx)
        elif ctx.invoked_subcommand is None and _typed_name(ctx) not in ONLY_READ:
            for name in ("address", "token"):  # the profile's would be used, with full access
                if getattr(kwargs.get("target", ctx.obj), name) == "":
                    raise UsageError(f"--{name} must not be empty here; is a shell variable unset?")
        result = function(ctx=ctx, **kwargs) if "ctx" in hints else function(**kwargs)
        return _run_coroutine(result) if inspect.iscoroutine(result) else result

    for info in (one.default for one in parameters):
        if getattr(info, "metavar", None) and not info.autocompletion:
            info.autocompletion = completer_for(info.metavar)
    vars(call)["__signature__"] = inspect.Signature(parameters)
    call.__annotations__ = {one.name: one.annotation for one in parameters}
    return call


def _result_streams(name: str, given: dict[str, Any]) -> set[int]:
    """Return the streams without whose output a command with these arguments is of no use."""
    if given.get("dry_run"):  # plans go to stderr
        return {streams.STDOUT, streams.STDERR}
    match name:
        case "dump":
            only_prints = given["file"] == "-"
        case "settings":
            only_prints = not given["values"]
        case "redis":
            only_prints = given["port"] is None
        case _:
            only_prints = name in ONLY_PRINT
    return {streams.STDOUT} if only_prints else set()


def _was_typed(ctx: typer.Context, name: str) -> bool:
    source = ctx.get_parameter_source(name)
    return source is not None and source.name == "COMMANDLINE"


def _expanded(value: Any) -> Any:
    # A shell leaves the `~` in `--data-dir=~/shop`.
    return user_path(value) if isinstance(value, Path) else value


def _typed_name(ctx: typer.Context) -> str:
    return ctx.command_path.partition(" ")[2]


def _refuse_target(ctx: typer.Context) -> None:
    """Raise UsageError if a cluster was selected ahead of a command that uses none."""
    for one in fields(Target):
        if getattr(ctx.obj, one.name, None):
            raise UsageError(f"--{one.name} has no effect on `{_typed_name(ctx)}`; omit it")


def _run_coroutine(work: Coroutine[Any, Any, Any]) -> Any:
    try:
        with silent_interrupt():
            runner = asyncio.Runner()
            runner.get_loop()
        with runner:
            return runner.run(work)
    finally:
        work.close()  # Python warns about a coroutine that Ctrl-C prevented from starting


def _name_flag(name: str, info: Any) -> None:
    if getattr(info, "default", None) is False and not info.param_decls:  # avoids Typer's --no-NAME
        info.param_decls = (f"--{name.replace('_', '-')}",)


@cache
def _options_of(group: type) -> list[inspect.Parameter]:
    hints = get_type_hints(group)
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
