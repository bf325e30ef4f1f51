"""Tests of behaviour that all commands share: --version, empty arguments and shell completion."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer
from typer.main import get_command

import dynamo_ray
from cli.main import _application
from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.profiles.files import Profile, save_profile
from tests.cli.conftest import Command
from tests.support.loopback import Threaded

# Parameters that accept an empty string. It counts as omitted (AS_LEFT_OUT), means the current
# folder (HERE), or is passed to the cluster (TAKEN). Scripts for release 0.1 rely on this.
AS_LEFT_OUT = {
    ("start", "name"),
    ("start", "zones"),
    ("start", "host"),
    ("start", "ray_address"),
    ("start", "node_memory"),
    ("start", "encrypt"),
    ("start", "redis_port"),
    ("keys", "prefix"),
    ("usage", "prefix"),
    ("keys", "after"),
    ("dump", "prefix"),
    ("get", "prefix"),
    ("load", "prefix"),
    ("start", "nodes_per_machine"),
    ("load", "key"),
    ("load", "value"),
    ("load", "form"),
    ("load", "encoding"),
    ("load", "delimiter"),
    ("node snapshot", "node"),
    ("node add", "zone"),
}
HERE = {
    ("start", "data_dir"),
    ("demo", "tree"),
    ("data inspect", "folder"),
    ("data verify", "folder"),
    ("backup list", "uri"),
}
TAKEN = {("put", "value"), ("lock", "words")} | {
    (command, "key") for command in ("get", "put", "delete", "add", "where")
}
TARGET = ("cluster", "address", "token")


@pytest.mark.parametrize("option", ["--version", "-V"])
def test_version_option_prints_version(dr: Command, option: str) -> None:
    done = dr(option)
    assert (done.code, done.out) == (0, f"dynamo-ray {dynamo_ray.__version__}\n".encode())


def takers_of_text(command: Any, path: list[str]) -> Iterator[tuple[str, str, list[str]]]:
    """Yield (command, parameter, arguments that pass "" to it) for each non-flag parameter."""
    required: list[str] = []
    for one in command.params:
        if one.param_type_name == "argument":
            yield " ".join(path), one.name, [*path, *required, ""]
            required.append("1")
        elif not one.is_flag:
            wanted = [one for one in command.params if one.required]
            yield " ".join(path), one.name, [*path, *("1" for _ in wanted), one.opts[0], ""]
    for name, inner in getattr(command, "commands", {}).items():
        yield from takers_of_text(inner, [*path, name])


@pytest.mark.extended
def test_commands_refuse_an_empty_string_for_any_parameter_not_on_an_allowlist(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An unset variable in a script must not make a command act on a different target."""
    whole = get_command(_application())
    takers = list(takers_of_text(whole, []))
    assert len(takers) > 100
    fine = AS_LEFT_OUT | HERE | TAKEN
    assert fine <= {(command, parameter) for command, parameter, _ in takers}
    for command, parameter, arguments in takers:
        if not command:  # a global option
            continue
        done: list[object] = []
        inner = whole
        for name in command.split():
            inner = inner.commands[name]
        monkeypatch.setattr(inner, "callback", lambda done=done, **given: done.append(given))
        if (command, parameter) in fine or parameter in TARGET:
            whole.main(arguments, "dynamo-ray", standalone_mode=False)
            assert done, arguments
        else:
            with pytest.raises(typer.BadParameter) as refused:
                whole.main(arguments, "dynamo-ray", standalone_mode=False)
            assert refused.value.param.name == parameter and not done, arguments


def test_start_treats_empty_options_as_omitted(dr: Command) -> None:
    left_out = dr("start", "--dry-run")
    assert left_out.code == 0 and "cluster default: 5 nodes" in left_out.err
    empty = [word for option in ("--zones", "--host", "--ray-address") for word in (option, "")]
    assert dr("start", "", *empty, "--dry-run") == left_out


@pytest.mark.extended
def test_load_treats_empty_options_as_omitted(dr: Command, carts: Threaded, tmp_path: Path) -> None:
    (tmp_path / "rows.csv").write_text("key,b\nunset,2\n")
    load = "load", str(tmp_path / "rows.csv"), "--json"
    options = "--key", "--value", "--format", "--encoding", "--delimiter"
    done = dr(*load, *(word for option in options for word in (option, "")))
    assert (done.code, done.json["objects"]) == (0, 1)
    assert dr("get", "unset").out == b'{"key": "unset", "b": "2"}'


def test_empty_folder_argument_means_current_folder(
    dr: Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert dr("backup", "list", "") == dr("backup", "list", ".")
    assert dr("data", "verify", "") == dr("data", "verify", ".")
    assert f"data in {Path()}" in dr("start", "--data-dir", "", "--dry-run").err


def test_error_message_says_which_argument_is_empty(dr: Command) -> None:
    done = dr("backup", "create", "")
    assert done.code == 2 and "Invalid value for 'URI': must not be empty" in done.err


@pytest.mark.parametrize("command", ["status", "top", "upgrade"])
def test_cluster_name_given_as_an_argument_gets_a_hint_to_use_the_cluster_option(
    dr: Command, command: str
) -> None:
    save_profile(Profile("carts", "", ["127.0.0.1:1"], "none"))
    assert "cluster name as an option: use -c carts" in dr(command, "carts").err
    other = dr(command, "nobody")
    assert other.code == 2 and "unexpected extra argument(s) (nobody)" in other.err


@pytest.mark.slow
@pytest.mark.extended
def test_a_shell_completes_commands_and_the_names_of_clusters(
    dr_in_a_process: Command, at_home: Path
) -> None:
    create_or_read(
        at_home / "data" / "cellar", "cellar", StartArguments({}, None, (), ())
    )  # a cluster that was never started
    for name in ("carts", "cups", "two"):
        save_profile(Profile(name, "", [], ""))

    def complete(line: str) -> list[str]:
        words = {"COMP_WORDS": line, "COMP_CWORD": str(line.count(" "))}
        done = dr_in_a_process(_DYNAMO_RAY_COMPLETE="complete_bash", **words)
        assert done.code == 0, done.err
        return done.out.decode().split()

    assert complete("dynamo-ray sto") == ["stop"]
    assert {"add", "kill"} <= set(complete("dynamo-ray node "))
    assert complete("dynamo-ray status -c c") == ["carts", "cups"]
    assert complete("dynamo-ray stop c") == ["carts", "cups"]
    assert complete("dynamo-ray start c") == ["carts", "cellar", "cups"]
