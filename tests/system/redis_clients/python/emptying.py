"""A pytest plug-in that gives each suite an empty database, and our tests the server's URL."""

import os

import pytest
import redis

URL = os.environ["TEST_URL"]
if ca_file := os.environ["TEST_CA_FILE"]:
    URL += f"?ssl_ca_certs={ca_file}"


def pytest_sessionstart():
    _empty()


@pytest.fixture
def url():
    """The URL of an empty database, with the password."""
    _empty()
    return URL


def _empty():
    with redis.Redis.from_url(URL) as client:
        for key in client.scan_iter(count=1000):  # FLUSHDB needs `per_key`
            client.delete(key)
