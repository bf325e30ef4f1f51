"""Tests of a member's limit on open files."""

import resource
from unittest.mock import Mock

import pytest

from cli.monitor.status_warnings import warnings_of
from dynamo_ray.admin.status import status
from dynamo_ray.core.settings import Settings
from dynamo_ray.wire import open_files
from tests.support.loopback import Loopback, run_for_real


def limited(patch, soft, hard):
    system = Mock(getrlimit=lambda _: (soft, hard), RLIM_INFINITY=resource.RLIM_INFINITY)
    patch.setattr(open_files, "resource", system)
    return system.setrlimit


@pytest.mark.parametrize(
    ("soft", "hard", "raised"),
    [(256, 4096, [4096]), (256, resource.RLIM_INFINITY, [65_536]), (1 << 20, 1 << 20, [])],
)
def test_soft_limit_is_raised_and_never_lowered(monkeypatch, soft, hard, raised):
    setrlimit = limited(monkeypatch, soft, hard)
    open_files.raise_limit()
    assert [call.args[1][0] for call in setrlimit.call_args_list] == raised


@pytest.mark.extended
def test_status_names_the_limit_while_it_is_reached_and_afterwards(tmp_path, monkeypatch):
    async def scenario():
        async with Loopback(tmp_path, 1, 1, Settings(partitions=1, n=1, r=1, w=1)) as cluster:
            client = await cluster.connect()
            for limit in (3, 1 << 20):
                limited(monkeypatch, limit, limit)
                shown = warnings_of(await status(client.session, cluster.credentials), {})
                assert "n1, c1: connections were refused at the limit on open files" in str(shown)

    run_for_real(scenario())
