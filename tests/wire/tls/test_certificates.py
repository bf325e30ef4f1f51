"""Tests that invalid certificate files give clear errors, and that renewed files are reloaded."""

import logging
import time
from collections.abc import Callable
from datetime import UTC
from pathlib import Path
from typing import Any

import pytest
import trustme

from dynamo_ray.process import runtime
from dynamo_ray.wire.errors import CertificateError
from dynamo_ray.wire.tls import certificates
from dynamo_ray.wire.tls.certificates import RAY, Certificates, CertPaths, LoadedCerts, cert_paths
from tests.wire.tls.conftest import DAY, EARLY, ENDED, HERE, NOW, write


def test_loading_a_certificate_gives_its_expiry_time_its_fingerprint_and_its_ca(
    folder: Path, renew: Callable[..., Path]
) -> None:
    ends = NOW.replace(year=NOW.year + 2, microsecond=0)
    renew(not_after=ends)
    loaded = Certificates(str(folder)).now()
    assert loaded.ends == ends.replace(tzinfo=UTC).timestamp()
    assert len(loaded.digest) == 32
    assert loaded.authority == (folder / "ca.crt").read_bytes()


@pytest.mark.parametrize("name", ["tls.crt", "tls.key", "ca.crt"])
def test_missing_or_invalid_certificate_file_is_named(folder: Path, name: str) -> None:
    (folder / name).write_text("no certificate")
    with pytest.raises(CertificateError, match=rf"{name}.* PEM format"):
        Certificates(str(folder))
    (folder / name).unlink()
    with pytest.raises(CertificateError, match=rf"{name} cannot be read \(No such file"):
        Certificates(str(folder))


def test_key_of_another_certificate_is_refused(folder: Path, authority: trustme.CA) -> None:
    key = authority.issue_cert(HERE).private_key_pem.bytes()
    (folder / "tls.key").write_bytes(key)
    with pytest.raises(CertificateError, match="does not belong to the certificate"):
        Certificates(str(folder))


@pytest.mark.parametrize(
    ("when", "why"), [(ENDED, "has expired; renew it"), (EARLY, "is not valid yet")]
)
def test_expired_or_future_certificate_is_refused(
    renew: Callable[..., Path], when: Any, why: str
) -> None:
    with pytest.raises(CertificateError, match=why):
        Certificates(str(renew(**when)))


def test_certificate_of_another_authority_is_refused(
    tmp_path: Path, authority: trustme.CA, other_authority: trustme.CA
) -> None:
    folder = write(tmp_path / "mixed", other_authority, trusts=authority)
    with pytest.raises(CertificateError, match=r"is not from the authority in .*ca\.crt"):
        Certificates(str(folder))


def test_certificate_for_another_address_is_refused(renew: Callable[..., Path]) -> None:
    certificates = Certificates(str(renew(host="10.1.2.3")))
    certificates.check_address("10.1.2.3")
    with pytest.raises(CertificateError, match=rf"is not for {HERE}, .* subjectAltName"):
        certificates.check_address(HERE)


@pytest.mark.parametrize("host", ["0.0.0.0", "::"])
def test_wildcard_listen_address_is_refused_with_certificates(folder: Path, host: str) -> None:
    with pytest.raises(CertificateError, match="listen on the specific address"):
        Certificates(str(folder)).check_address(host)


def test_oversized_ca_bundle_is_refused(folder: Path) -> None:
    one = (folder / "ca.crt").read_bytes()
    (folder / "ca.crt").write_bytes(one * 200)
    with pytest.raises(CertificateError, match="could join"):
        Certificates(str(folder))


def test_renewed_certificate_files_are_loaded(folder: Path, renew: Callable[..., Path]) -> None:
    certificates = Certificates(str(folder))
    before = certificates.now()
    assert certificates.now() is before
    renew()
    after = certificates.now()
    assert after.digest != before.digest and certificates.now() is after


def test_invalid_renewed_certificate_is_logged_once_and_not_used(
    folder: Path, authority: trustme.CA, caplog: pytest.LogCaptureFixture
) -> None:
    certificates = Certificates(str(folder))
    before = certificates.now()
    later = authority.issue_cert(HERE)
    (folder / "tls.key").write_bytes(later.private_key_pem.bytes())
    with caplog.at_level(logging.WARNING, "dynamo_ray.wire"):
        for _ in range(3):
            assert certificates.now() is before
    assert "does not belong to the certificate" in certificates.problem
    assert len(caplog.records) == 1, "the problem must be logged only once"
    (folder / "tls.crt").unlink()
    assert certificates.now() is before and "cannot be read" in certificates.problem
    (folder / "tls.crt").write_bytes(later.cert_chain_pems[0].bytes())
    assert certificates.now() is not before and certificates.problem == ""


def test_renewal_advice_appears_before_the_certificate_expires(renew: Callable[..., Path]) -> None:
    def advice(lasts: float) -> str:
        """Return the renewal advice for a 100-day certificate that expires in `lasts` days."""
        when = {"not_before": NOW - (100 - lasts) * DAY, "not_after": NOW + lasts * DAY}
        certificates = Certificates(str(renew(**when)))
        return "".join(certificates.advice(NOW.replace(tzinfo=UTC).timestamp()))

    assert advice(15) == ""
    assert f"expires {NOW + 13 * DAY:%Y-%m-%d %H:%M} UTC; replace the file with" in advice(13)


def test_world_readable_key_is_reported(folder: Path) -> None:
    certificates, key = Certificates(str(folder)), folder / "tls.key"
    for mode in (0o400, 0o600, 0o640):
        key.chmod(mode)
        assert certificates.advice(0) == []
    for mode in (0o644, 0o666):
        key.chmod(mode)
        (warning,) = certificates.advice(0)
        assert f"{key} (mode {mode:o}); chmod 600 it" in warning


def test_world_readable_key_in_a_kubernetes_secret_is_accepted(folder: Path) -> None:
    """Kubernetes mounts a secret as symlinks through `..data` to files with mode 0644."""
    written = folder / "..2026_01_02"
    written.mkdir()
    (folder / "..data").symlink_to(written.name)
    for name in ("tls.crt", "tls.key", "ca.crt"):
        (folder / name).rename(written / name)
        (folder / name).symlink_to(f"..data/{name}")
        (written / name).chmod(0o644)
    certificates = Certificates(str(folder))
    assert certificates.now().ends and certificates.advice(0) == []


def test_certificate_error_clears_when_the_missing_key_file_is_restored(folder: Path) -> None:
    certificates = Certificates(str(folder))
    moved = (folder / "tls.key").rename(folder / "away")
    certificates.now()
    assert "cannot be read" in certificates.problem
    moved.rename(folder / "tls.key")
    certificates.now()
    assert certificates.problem == ""


def test_ray_certificate_paths_come_from_environment_variables(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("RAY_TLS_CA_CERT", raising=False)
    monkeypatch.setenv("RAY_TLS_SERVER_CERT", str(folder / "tls.crt"))
    monkeypatch.setenv("RAY_TLS_SERVER_KEY", str(folder / "tls.key"))
    with pytest.raises(CertificateError, match="lacks RAY_TLS_CA_CERT"):
        cert_paths(RAY)
    monkeypatch.setenv("RAY_TLS_CA_CERT", str(folder / "ca.crt"))
    assert Certificates(RAY).now().ends


def test_renewed_certificate_is_used_once_it_becomes_valid(
    folder: Path, renew: Callable[..., Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The issuer's system clock may be ahead, so loading is retried even if no file changes."""
    one = Certificates(str(folder))
    before = one.now()
    renew()
    with monkeypatch.context() as early:
        early.setattr(certificates, "load", _too_early)
        assert one.now() is before and "not valid yet" in one.problem
        assert one.now() is before
    monkeypatch.setattr(runtime, "monotonic", lambda at=time.monotonic(): at + 60)
    assert one.now().digest != before.digest and not one.problem


def _too_early(files: CertPaths) -> LoadedCerts:
    raise CertificateError("it is not valid yet")


def test_previous_certificate_stays_if_files_vanish_during_reload(
    folder: Path, renew: Callable[..., Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    one = Certificates(str(folder))
    before = one.now()
    renew()

    def read_then_delete_key(path: str) -> bytes:
        content = Path(path).read_bytes()
        if path.endswith("tls.key"):
            (folder / "tls.key").unlink()
        return content

    monkeypatch.setattr(certificates, "read_file", read_then_delete_key)
    assert one.now() is before and "cannot be read" in one.problem
