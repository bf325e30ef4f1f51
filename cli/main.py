"""Registers the commands of `dynamo-ray`, and turns failures into exit codes."""

import os
import sys

from .interrupts import silent_interrupt

with silent_interrupt():
    from collections.abc import Sequence
    from contextlib import suppress
    from contextvars import copy_context
    from itertools import takewhile
    from typing import Any, NoReturn

    import typer

    from . import render, streams, version
    from .add_ons import redis_port
    from .bulk import dump, load
    from .cluster import (
        delete_cluster,
        list_clusters,
        restart,
        secret,
        settings,
        start,
        stop,
        upgrade,
    )
    from .demo import demo, sim
    from .exits import Exit, ExitStatus, exit_status_of
    from .help import (
        BACKUPS,
        CLUSTERS,
        DEMO,
        DIRECTORIES,
        KEYS,
        MEMBERS,
        MONITORING,
        PARTITIONS,
        Group,
    )
    from .keys import delete, exact, get, list_keys, lock, put, where
    from .monitor import activity, logs, metrics, ready, staleness, status, top, ui, usage
    from .nodes import coordinator, node, ring
    from .registration import command, group, remember_target
    from .render import log
    from .repair import backup, directories, repair, verify

TRACEBACK_VARIABLE = "DYNAMO_RAY_TRACEBACK"


def _application(typed: str = "") -> typer.Typer:
    # Help has panels and colours on a terminal, and is plain text in a pipe.
    application = typer.Typer(
        name="dynamo-ray",
        help="A highly available, replicated key-value store on Ray, modelled on Amazon's Dynamo.",
        no_args_is_help=True,
        rich_markup_mode="rich" if sys.stdout.isatty() else None,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    remember_target(application)
    _add_commands(application)
    # Typer would spend most of a short command's time on building the parsers of the others.
    if chosen := [one for one in application.registered_commands if one.name == typed]:
        application.registered_commands, application.registered_groups = chosen, []
    return application


def _add_commands(application: typer.Typer) -> None:
    def add_group(panel: str, name: str, help: str, *functions: Any) -> Any:
        inner = typer.Typer(cls=Group, no_args_is_help=True, help=help) if help else typer.Typer()
        for function in functions:
            command(inner, function)
        application.add_typer(inner, name=name, rich_help_panel=panel)
        return inner

    def add(panel: str, *functions: Any) -> None:
        for function in functions:
            command(application, function, rich_help_panel=panel)

    add(CLUSTERS, start.start, stop.stop, list_clusters.clusters, delete_cluster.delete_cluster)
    add(CLUSTERS, settings.settings, restart.restart, upgrade.upgrade, redis_port.redis)
    add(CLUSTERS, secret.token)
    about = "Change the cluster's secret and tokens while it serves."
    add_group(CLUSTERS, "secret", about, secret.rotate, secret.revoke)
    add(MONITORING, status.status, logs.logs, top.top, ui.ui, metrics.metrics, staleness.staleness)
    add(MONITORING, usage.usage, activity.activity, ready.ready)
    about = "Add, drain, remove, replace, kill or snapshot storage nodes."
    changes = node.add, node.drain, node.remove, node.replace
    add_group(MEMBERS, "node", about, *changes, node.kill, node.snapshot)
    about = "Change the number of coordinators."
    add_group(MEMBERS, "coordinator", about, coordinator.scale)
    group(add_group(PARTITIONS, "ring", "", ring.plan, ring.commit, ring.transfers), ring.ring)
    add(PARTITIONS, where.where, verify.verify)
    about = "Compare the owners' copies and repair their differences."
    add_group(PARTITIONS, "repair", about, repair.run, repair.status, repair.accept_loss)
    about = "Inspect, verify or repair the data directories of stopped nodes."
    add_group(
        DIRECTORIES, "data", about, directories.inspect, directories.verify, directories.repair
    )
    about = "Create, list, verify or restore backups of a cluster."
    add_group(BACKUPS, "backup", about, backup.create, backup.list_, backup.verify, backup.restore)
    add(KEYS, get.get, put.put, delete.delete, list_keys.keys, *exact.COMMANDS)
    add(KEYS, lock.lock, load.load, dump.dump)
    add(DEMO, demo.demo, version.version)
    about = "Test a simulated cluster under injected faults."
    add_group(DEMO, "sim", about, sim.run, sim.soak)


def run(arguments: Sequence[str] | None = None) -> NoReturn:
    try:
        args = list(sys.argv[1:] if arguments is None else arguments)
        render.owes_json = "--json" in takewhile(lambda word: word != "--", args)
        render.arguments = args
        streams.prepare()
        # Otherwise Ray under `uv run` copies the whole current directory to its workers.
        os.environ.setdefault("RAY_ENABLE_UV_RUN_RUNTIME_ENV", "0")
        from dynamo_ray.ray_adapter.ray_options import keep_quiet

        keep_quiet()
        # A command ties its context to the cluster that it has found.
        copy_context().run(_application(*args[:1]), args, prog_name="dynamo-ray")
    except SystemExit as ending:
        if ending.code == Exit.INTERRUPTED:  # Typer exits silently on Ctrl-C
            _report_error(KeyboardInterrupt())
        elif usage_error := getattr(ending.__context__, "format_message", None):  # Typer showed it
            _show_as_json(ExitStatus(Exit.USAGE, usage_error()))
        _exit(ending.code)
    except BaseException as error:
        _exit(_report_error(error), error)
    _exit(Exit.OK)


def _report_error(error: BaseException) -> int:
    ending = exit_status_of(error)
    if os.environ.get(TRACEBACK_VARIABLE):
        import traceback

        sys.stderr.write(render.masked_error("".join(traceback.format_exception(error))))
    if ending is None:
        bug = f"a bug in dynamo-ray; {TRACEBACK_VARIABLE}=1 shows the traceback"
        ending = ExitStatus(Exit.FAILED, f"{type(error).__name__}: {error} ({bug})")
    ending = ending._replace(sentence=render.masked_error(ending.sentence))
    if ending.sentence:
        log(f"error: {ending.sentence}" if ending.code != Exit.INTERRUPTED else ending.sentence)
    _show_as_json(ending)
    return ending.code


def _show_as_json(ending: ExitStatus) -> None:
    # After a result, a second JSON document would break the program that parses the output.
    if render.owes_json:
        code, message = ending
        fields = {"error": code.name.lower(), "exit_code": int(code), "message": message}
        with suppress(OSError):  # the error may be that stdout cannot be written
            render.show_json({"schema": "dynamo_ray.error/1", **fields}, pretty=False)


def _exit(code: Any, reported: BaseException | None = None) -> NoReturn:
    for number, error in streams.lost().items():
        is_result = number in streams.results
        if error is not reported:
            log(f"{'error' if is_result else 'warning'}: {error.strerror}")
        if is_result:
            code = code or Exit.FAILED
    raise SystemExit(int(code or 0))
