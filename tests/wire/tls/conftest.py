"""Fixtures for the TLS tests: certificate authorities, and folders of certificates they issued.

The certificates are generated at run time, so they never expire unexpectedly.
"""

from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import trustme

from dynamo_ray.wire.tls import encryption
from dynamo_ray.wire.tls.certificates import load_certificates
from tests.wire.conftest import on_net, on_one_loop, secret  # noqa: F401  # fixtures

HERE = "127.0.0.1"
NOW = datetime.now(UTC).replace(tzinfo=None)
DAY = timedelta(days=1)
ENDED = {"not_before": NOW - 9 * DAY, "not_after": NOW - DAY}
EARLY = {"not_before": NOW + DAY, "not_after": NOW + 9 * DAY}


def write(
    folder: Path,
    authority: trustme.CA,
    host: str = HERE,
    trusts: trustme.CA | None = None,
    **when: Any,
) -> Path:
    """Write a certificate for `host`, its key and the trusted CA into `folder`, and return it."""
    folder.mkdir(exist_ok=True)
    one = authority.issue_cert(host, **when)
    (folder / "tls.crt").write_bytes(b"".join(blob.bytes() for blob in one.cert_chain_pems))
    (folder / "tls.key").write_bytes(one.private_key_pem.bytes())
    (folder / "tls.key").chmod(0o600)
    (folder / "ca.crt").write_bytes((trusts or authority).cert_pem.bytes())
    return folder


@pytest.fixture(scope="session")
def authority() -> trustme.CA:
    return trustme.CA()


@pytest.fixture(scope="session")
def other_authority() -> trustme.CA:
    return trustme.CA()


@pytest.fixture
def folder(tmp_path: Path, authority: trustme.CA) -> Path:
    return write(tmp_path / "tls", authority)


@pytest.fixture
def renew(folder: Path, authority: trustme.CA) -> Callable[..., Path]:
    return lambda **given: write(folder, given.pop("authority", authority), **given)


@pytest.fixture(autouse=True)
def _nothing_is_remembered() -> Iterator[None]:
    yield
    encryption._known.clear()
    load_certificates.cache_clear()
