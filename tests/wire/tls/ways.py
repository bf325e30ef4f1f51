"""Fixtures that run a test with each way of encrypting."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.wire.keys import client_credentials, client_token
from dynamo_ray.wire.options import Options
from dynamo_ray.wire.tls.encryption import HAS_TLS_PSK, SECRET
from tests.wire.conftest import QUICK
from tests.wire.conftest import SECRET as KEY

CLIENT_S = client_credentials(client_token(KEY))
by_secret = pytest.param(
    SECRET, marks=pytest.mark.skipif(not HAS_TLS_PSK, reason="needs pre-shared keys")
)


@pytest.fixture(params=["certificates", by_secret])
def how(request: pytest.FixtureRequest, folder: Path) -> str:
    """The value of `Options.encrypt` for each encryption mode: certificates, or the secret."""
    return request.param if request.param == SECRET else str(folder)


def speaking(how: str, **given: Any) -> Options:
    return replace(QUICK, encrypt=how, **given)
