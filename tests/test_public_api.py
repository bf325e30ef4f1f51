"""Tests of the public API: complete, documented, the same for both clients, and cheap to import."""

import inspect
import subprocess
import sys

import pytest

import dynamo_ray
from dynamo_ray import AsyncClient, Client


def test_public_names_are_unique_and_exist() -> None:
    in_order = sorted(set(dynamo_ray.__all__), key=lambda name: (not name.isupper(), name))
    assert dynamo_ray.__all__ == in_order, "constants first, then classes, then functions"
    for name in dynamo_ray.__all__:
        assert getattr(dynamo_ray, name) is not None
        assert name in dir(dynamo_ray)


def test_unknown_attribute_raises_attribute_error() -> None:
    with pytest.raises(AttributeError, match="no attribute 'Cart'"):
        _ = dynamo_ray.Cart
    assert {n for names in dynamo_ray._HOMES.values() for n in names} == set(dynamo_ray.__all__)


def test_every_public_name_has_docstring() -> None:
    plain = {"CONCURRENT", "Resolver"}
    for name in set(dynamo_ray.__all__) - plain:
        assert inspect.getdoc(getattr(dynamo_ray, name)), name
    for client in (Client, AsyncClient):
        for name, member in inspect.getmembers(client):
            if not name.startswith("_"):
                assert inspect.getdoc(member), f"{client.__name__}.{name}"


def operations(client: type) -> dict[str, inspect.Signature]:
    return {
        name: inspect.signature(member)
        for name, member in inspect.getmembers(client)
        if inspect.isfunction(member) and not member.__name__.startswith("_")
    }


def test_sync_and_async_clients_have_same_signatures() -> None:
    """Client and AsyncClient have the same methods, parameters and defaults."""
    theirs, ours = operations(AsyncClient), operations(Client)
    assert theirs.keys() == ours.keys()
    for name, signature in ours.items():
        expected = theirs[name].parameters
        assert list(signature.parameters) == list(expected), name
        for one, parameter in signature.parameters.items():
            assert parameter.default == expected[one].default, f"{name}({one})"
            assert parameter.kind == expected[one].kind, f"{name}({one})"
    awaited = {n for n in theirs if inspect.iscoroutinefunction(getattr(AsyncClient, n))}
    shared_values = {"shared_set", "shared_dict", "shared_flag"}
    assert awaited == theirs.keys() - {"with_options", "keys", "scan"} - shared_values


def test_connect_and_connect_async_have_same_parameters() -> None:
    one, other = (inspect.signature(f) for f in (dynamo_ray.connect, dynamo_ray.connect_async))
    assert one.parameters == other.parameters
    assert one.parameters == inspect.signature(dynamo_ray.async_client).parameters


QUESTION = (
    "import sys, dynamo_ray; {}; print(sorted({{'ray', 'pyarrow', 'typer'}} & set(sys.modules)))"
)


@pytest.mark.parametrize(
    "use", ["pass", "dynamo_ray.connect", "dynamo_ray.codec('json')", "dynamo_ray.UnavailableError"]
)
def test_importing_the_client_api_imports_neither_ray_nor_arrow(use: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", QUESTION.format(use)],
        capture_output=True,
        text=True,
        timeout=30,
        check=True,
    )
    assert done.stdout.strip() == "[]"
