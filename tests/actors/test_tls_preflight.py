"""Tests of the TLS preflight check, which reports bad certificates before any member stops."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import trustme

from dynamo_ray.actors.tls_preflight import tried
from dynamo_ray.actors.upgrading import release_check
from dynamo_ray.wire.tls.encryption import HAS_TLS_PSK, SECRET
from tests.wire.tls.conftest import HERE, write


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return write(tmp_path / "tls", trustme.CA())


def test_a_certificate_must_be_trusted_by_the_other_machines(folder: Path) -> None:
    own, other = (folder / "ca.crt").read_text(), trustme.CA().cert_pem.bytes().decode()
    fine = {"problem": "", "authority": own}
    assert tried(str(folder), HERE, {}) == fine == tried(str(folder), HERE, {"east": own})
    assert tried(str(folder), HERE, {"east": other + own}) == fine
    result = tried(str(folder), HERE, {"east": own, "west": other})["problem"]
    assert result.endswith(f"is not signed by the authority in {folder}/ca.crt on west")


@pytest.mark.extended
@pytest.mark.parametrize(
    ("encrypt", "host", "words"),
    [("/nowhere", HERE, "cannot be read"), ("", "10.9.8.7", "is not for 10.9.8.7, where")],
)
def test_preflight_subprocess_reports_an_unusable_tls_configuration(
    folder: Path, encrypt: str, host: str, words: str
) -> None:
    result: Any = release_check.tried(None, encrypt or str(folder), host, {})
    assert words in result["problem"]


def test_tls_with_a_pre_shared_key_needs_no_certificate_files() -> None:
    problem = tried(SECRET, HERE, {"east": ""})["problem"]
    assert problem == "" if HAS_TLS_PSK else "pre-shared keys" in problem


@pytest.mark.extended
def test_certificate_check_does_not_import_ray() -> None:
    """The check avoids importing Ray, which would take a second on each machine."""
    code = (
        "import dynamo_ray.actors.tls_preflight, sys, json; print(json.dumps('ray' in sys.modules))"
    )
    assert not json.loads(subprocess.check_output([sys.executable, "-c", code]))
