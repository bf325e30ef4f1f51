"""Tests that clients split their requests at the cluster's `limits.batch_keys`."""

from dataclasses import replace

import pytest

import dynamo_ray
from tests.client.kinds import SETTINGS
from tests.support.loopback import Threaded


@pytest.mark.extended
def test_calls_with_more_keys_than_the_limit_are_split(tmp_path):
    settings = replace(SETTINGS, limits=replace(SETTINGS.limits, batch_keys=3))
    items = {b"k%d" % n: b"%d" % n for n in range(10)}
    with Threaded(tmp_path, settings=settings) as threaded:
        where = {"address": threaded.address, "token": threaded.cluster.token}
        with dynamo_ray.connect(**where, timeout_s=9) as client:
            for keys in (client, client.exact):
                keys.put_many(items)
                assert {key: found.value for key, found in keys.scan("k")} == items
