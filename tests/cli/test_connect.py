"""Tests of how a command selects and connects to a cluster, and of its errors if it cannot."""

from pathlib import Path

import pytest

from tests.cli.conftest import Command, known_as
from tests.support.loopback import Threaded


@pytest.mark.extended
def test_cluster_name_may_be_omitted_if_there_is_only_one_cluster(
    dr: Command, carts: Threaded
) -> None:
    assert dr("put", "only", "v").code == 0


def test_get_without_any_cluster_exits_7_and_suggests_start(dr: Command) -> None:
    done = dr("get", "k")
    assert done.code == 7 and "dynamo-ray start" in done.err


@pytest.mark.extended
def test_cluster_must_be_named_if_several_exist(
    dr: Command, carts: Threaded, monkeypatch: pytest.MonkeyPatch
) -> None:
    known_as("other", carts)
    done = dr("get", "k")
    assert done.code == 2 and "carts, other" in done.err
    assert dr("get", "k", "--cluster", "carts").code == 3
    assert dr("--cluster", "carts", "get", "k").code == 3
    monkeypatch.setenv("DYNAMO_RAY_CLUSTER", "carts")
    assert dr("get", "k").code == 3


@pytest.mark.extended
def test_cluster_option_after_command_overrides_one_before_it(dr: Command, carts: Threaded) -> None:
    assert dr("--cluster", "nowhere", "get", "k", "-c", "carts").code == 3
    assert dr("--cluster", "carts", "get", "k", "-c", "nowhere").code == 7


@pytest.mark.extended
def test_cluster_option_overrides_environment(
    dr: Command, carts: Threaded, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DYNAMO_RAY_CLUSTER", "nowhere")
    assert dr("-c", "carts", "get", "k").code == 3


@pytest.mark.extended
def test_address_and_token_options_connect_without_a_saved_profile(
    dr: Command, served: Threaded, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = served.address[0]
    assert dr("get", "k", "--address", address).code == 7
    assert dr("get", "k", "--address", address, "--token", served.cluster.token).code == 3
    monkeypatch.setenv("DYNAMO_RAY_TOKEN", served.cluster.token)
    assert dr("get", "k", "--address", address).code == 3
    assert dr("get", "k", "--address", f"127.0.0.1:1,{address}").code == 3


@pytest.mark.extended
def test_token_may_be_omitted_if_a_saved_profile_has_the_address(
    dr: Command, carts: Threaded
) -> None:
    assert dr("get", "k", "--address", carts.address[0]).code == 3


@pytest.mark.extended
def test_wrong_token_exits_7_and_is_not_printed(dr: Command, served: Threaded) -> None:
    good = served.cluster.token
    for wrong in ("nonsense", good[:-4] + ("aaaa" if not good.endswith("aaaa") else "bbbb")):
        done = dr("get", "k", "--address", served.address[0], "--token", wrong)
        assert done.code == 7
        assert wrong not in done.err


@pytest.mark.extended
def test_malformed_address_exits_2(dr: Command, carts: Threaded) -> None:
    assert dr("get", "k", "--address", "nonsense", "-c", "carts").code == 2


@pytest.mark.extended
def test_unreachable_address_exits_7(
    dr: Command, served: Threaded, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dynamo_ray.cluster.connecting.sessions.CONNECT_S", 0.5)
    token = served.cluster.token
    done = dr("get", "k", "--address", "127.0.0.1:1", "--token", token)
    assert done.code == 7 and done.err.count("\n") == 1


@pytest.mark.extended
def test_broken_profile_is_reported_with_its_path(
    dr: Command, carts: Threaded, at_home: Path
) -> None:
    [path] = (at_home / "clusters").glob("*.json")
    path.write_text("{")
    done = dr("get", "k")
    assert done.code == 2 and str(path) in done.err


@pytest.mark.extended
def test_strict_quorum_request_with_too_few_nodes_exits_4(dr: Command, fragile: Threaded) -> None:
    dr("put", "k", "v")
    for name in ("n1", "n2", "n3", "n4"):
        fragile.run(fragile.cluster.kill_node(name))
    done = dr("put", "k", "v", "--strict")
    assert done.code == 4 and "nothing was applied" in done.err
    assert dr("get", "k", "--strict").code == 4


@pytest.mark.extended
def test_the_token_is_never_printed(dr: Command, carts: Threaded) -> None:
    dr("put", "secret", "v")
    commands = (["status"], ["status", "--json"], ["ring", "--json"], ["get", "secret", "--json"])
    for arguments in commands:
        done = dr(*arguments)
        assert carts.cluster.token not in done.out.decode() + done.err
