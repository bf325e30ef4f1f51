"""Tests of the synchronous clients' signatures at run time, in help() and in mypy."""

import inspect
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import FunctionType
from typing import Any

import pytest

from dynamo_ray import AsyncClient, AsyncExactKeys, Client, ExactKeys

ROOT = Path(__file__).resolve().parents[2]
PAIRS = {Client: AsyncClient, ExactKeys: AsyncExactKeys}
METHODS = [
    pytest.param(sync, name, id=f"{sync.__name__}.{name}")
    for sync in PAIRS
    for name, member in inspect.getmembers(sync)
    if isinstance(member, FunctionType) and not member.__name__.startswith("_")
]


@pytest.mark.parametrize(("client", "name"), METHODS)
def test_sync_method_has_same_parameters_as_coroutine(client: type, name: str) -> None:
    """The test inspects the code object, because the signature that help() shows may be copied."""
    shown, other = getattr(client, name), inspect.signature(getattr(PAIRS[client], name))
    code = FunctionType(shown.__code__, {}, name, shown.__defaults__)
    code.__kwdefaults__ = shown.__kwdefaults__
    for parameter in inspect.signature(code).parameters.values():
        if parameter.kind != parameter.VAR_KEYWORD:
            expected = other.parameters[parameter.name]
            assert (parameter.kind, parameter.default) == (expected.kind, expected.default)
    kinds = {one.kind for one in inspect.signature(code).parameters.values()}
    if inspect.Parameter.VAR_KEYWORD not in kinds:
        assert list(inspect.signature(code).parameters) == list(other.parameters)


@pytest.mark.parametrize(("client", "name"), METHODS)
def test_help_shows_sync_methods_as_members_of_the_sync_class(client: type, name: str) -> None:
    shown = getattr(client, name)
    owner = next(one for one in client.__mro__ if name in vars(one))
    assert shown.__doc__ and shown.__module__ == owner.__module__
    assert shown.__qualname__ == f"{owner.__name__}.{name}"
    assert "Async" not in str(inspect.signature(shown))
    assert not inspect.iscoroutinefunction(shown)


class Unconnected(Client):
    """A client that creates each operation's coroutine but never runs it."""

    def __init__(self) -> None:
        pass

    def _direct(self) -> None:
        return None

    def _run(self, operation: Callable[[Any], Any], timeout_s: float | None = None) -> Any:
        operation(AsyncClient.__new__(AsyncClient)).close()


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (lambda client: client.get(), r"Client.get\(\) missing 1 required positional .*'key'"),
        (lambda client: client.get("k", 3), r"Client.get\(\) takes 2 positional arguments but 3"),
        (lambda client: client.get("k", w=3), r"Client.get\(\) got an unexpected .*'w'"),
        (lambda client: client.scan("k", w=3), r"Client.scan\(\) got an unexpected .*'w'"),
        (lambda client: client.exact.scan("k", r=3), r"ExactKeys.scan\(\) got an unexpected .*'r'"),
        (lambda client: client.exact.get("k", r=3), r"ExactKeys.get\(\) got an unexpected .*'r'"),
    ],
)
def test_argument_error_names_called_method(call: Callable[[Any], Any], text: str) -> None:
    client = Unconnected()
    client.get("k", r=2, strict=True)
    with pytest.raises(TypeError, match=f"^{text}"):
        call(client)


def test_subclass_can_override_methods() -> None:
    class Mine(Unconnected):
        def get(self, *args: Any, **options: Any) -> Any:
            return "mine", super().get(*args, **options)

        def keys(self, *args: Any, **terms: Any) -> Any:
            return "mine"

    mine = Mine()
    assert (mine.get("k"), mine.keys()) == (("mine", None), "mine")
    assert Mine.scan is Client.scan


PROGRAM = """
from dynamo_ray import Client

def use(client: Client) -> None:
    reveal_type(client.get("k"))  # Found[bytes]
    reveal_type(client.exact.add("k"))  # int
    reveal_type(client.get_many(["k"]))  # dict[str | bytes, Found[bytes]]
    reveal_type(client.keys("k"))  # Range[bytes]
    reveal_type(client.scan("k"))  # Range[tuple[bytes, Found[bytes]]]
    reveal_type(client.scan("k", values=False))  # Range[bytes]
    client.get()  # Missing positional argument "key" in call to "get" of "Client"
    client.get("k", w=1)  # Unexpected keyword argument "w" for "get" of "Client"
    client.put("k", b"", ttl_s="1")  # Argument "ttl_s" to "put" of "Client" has incompatible type
"""


@pytest.mark.slow
@pytest.mark.extended
def test_mypy_infers_parameter_and_return_types_of_client_methods(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    found = subprocess.run(
        [sys.executable, "-m", "mypy", str(program)],
        cwd=ROOT,
        env={"PATH": ""},
        capture_output=True,
        text=True,
        timeout=120,
    )
    messages: dict[int, str] = {}
    for line in found.stdout.splitlines():
        if match := re.match(r".*program\.py:(\d+): \w+: (.*)", line):
            messages.setdefault(int(match[1]), re.sub(r"dynamo_ray\.[\w.]+\.", "", match[2]))
    for number, line in enumerate(PROGRAM.splitlines(), 1):
        code, _, expected = line.partition("  # ")
        if expected:
            wanted = f'Revealed type is "{expected}"' if "reveal_type" in code else expected
            assert messages[number].startswith(wanted), code
