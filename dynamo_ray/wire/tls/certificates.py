"""Loads and validates this process's TLS certificate files, and reloads them when they change."""

import logging
import os
import ssl
import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from hashlib import sha256
from ipaddress import ip_address
from math import inf
from pathlib import Path

from dynamo_ray.process import runtime
from dynamo_ray.wire.errors import CertificateError

RAY = "ray"
RAY_FILES = ("RAY_TLS_SERVER_CERT", "RAY_TLS_SERVER_KEY", "RAY_TLS_CA_CERT")
FILES = ("tls.crt", "tls.key", "ca.crt")
WILDCARD_HOSTS = ("0.0.0.0", "::")
# This limit admits a private CA file (a few KB), but not a system CA bundle (over 200 KB).
MAX_CA_BYTES = 64 << 10
SENT_CA = "the certificate authority that the cluster sent"
# Renewal is due this long before expiry, but not before the last quarter of the lifetime.
RENEW_BEFORE_S = 14 * 86_400
# Rejected files are retried after this delay, in case the certificate was only not valid yet.
RETRY_S = 10.0
# OpenSSL's X509_V_ERR_* codes, as found in SSLCertVerificationError.verify_code.
NOT_YET_VALID, EXPIRED, PURPOSE, OTHER_NAME, OTHER_ADDRESS = 9, 10, 26, 62, 64
OTHER_AUTHORITY = (2, 7, 18, 19, 20, 21, 30)

_log = logging.getLogger("dynamo_ray.wire")
_Stamp = tuple[tuple[int, int, int], ...]


@dataclass(frozen=True, slots=True)
class CertPaths:
    certificate: str
    key: str
    authority: str

    def stamp(self) -> _Stamp:
        """Return the mtime, inode and size of each TLS file, for detecting changes to the files.

        Raises CertificateError if a file is missing or inaccessible.
        """
        return tuple(map(_stamp_of, (self.certificate, self.key, self.authority)))


@dataclass(frozen=True, slots=True)
class LoadedCerts:
    """A loaded certificate, with TLS contexts for accepting and for making connections."""

    accepting: ssl.SSLContext
    connecting: ssl.SSLContext
    authority: bytes
    digest: bytes
    ends: int
    due: float


class Certificates:
    def __init__(self, place: str) -> None:
        self.files = cert_paths(place)
        self.problem = ""  # why the last reload failed, if it did
        self._stamp = self.files.stamp()
        self._loaded = load(self.files)
        self._retry_at = inf

    def now(self) -> LoadedCerts:
        before, self._stamp = self._stamp, ()  # stays empty if a file is missing now
        try:
            self._stamp = self.files.stamp()
            if self._stamp == before and runtime.monotonic() < self._retry_at:
                return self._loaded
            self._loaded, self.problem, self._retry_at = load(self.files), "", inf
            _log.info("the certificate in %s was renewed", self.files.certificate)
        except CertificateError as error:
            self._retry_at = runtime.monotonic() + RETRY_S
            if str(error) != self.problem:
                self.problem = str(error)
                _log.warning("the previous certificate stays in use: %s", error)
        return self._loaded

    def advice(self, wall_s: float) -> list[str]:
        return [*self._renewal_warnings(wall_s), *key_warnings(self.files.key)]

    def _renewal_warnings(self, wall_s: float) -> Iterator[str]:
        loaded = self.now()
        if self.problem:
            yield f"the previous certificate stays in use: {self.problem}"
        elif wall_s >= loaded.due:
            until = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(loaded.ends))
            path = self.files.certificate
            yield f"the certificate in {path} expires {until}; replace the file with a new one"

    def check_address(self, host: str) -> None:
        if host in WILDCARD_HOSTS:
            raise CertificateError(
                f"no certificate can match the wildcard address {host};"
                " configure each member to listen on the specific address that others connect to"
            )
        try:
            _test_handshake(self._loaded.accepting, self._loaded.connecting, host)
        except ssl.SSLError as error:
            raise CertificateError(
                f"the certificate in {self.files.certificate} is not for {host}, where this member"
                " listens; issue a certificate with this address in its subjectAltName"
            ) from error


@lru_cache(maxsize=64)
def load_certificates(place: str) -> Certificates:
    """Load the TLS certificate, key and CA files in the folder `place`. The result is cached.

    If `place` is "ray", Ray's TLS files are used. Raises CertificateError if a file is unusable.
    """
    return Certificates(place)


def cert_paths(place: str) -> CertPaths:
    """Return the paths of the TLS certificate, key and CA files in the folder `place`.

    If `place` is "ray", the paths come from Ray's TLS environment variables, and CertificateError
    is raised if one of those is not set.
    """
    if place != RAY:
        return CertPaths(*(str(Path(place) / name) for name in FILES))
    missing = [name for name in RAY_FILES if not os.environ.get(name)]
    if missing:
        raise CertificateError(
            f"cannot find Ray's TLS certificates, because the environment lacks"
            f" {' and '.join(missing)}; set Ray's TLS variables in every Ray process, or use a"
            " folder of certificates instead"
        )
    return CertPaths(*(os.environ[name] for name in RAY_FILES))


def load(files: CertPaths) -> LoadedCerts:
    """Load the TLS files and run a test handshake. Raises CertificateError if either fails."""
    authority = read_file(files.authority)
    if len(authority) > MAX_CA_BYTES:
        raise CertificateError(
            f"{files.authority} ({len(authority):,} bytes) looks like a bundle of many CAs, so"
            " anyone with a certificate from one of them could join; keep only the cluster's CA"
        )
    accepting = _context(ssl.PROTOCOL_TLS_SERVER, authority, files.authority)
    connecting = _context(ssl.PROTOCOL_TLS_CLIENT, authority, files.authority)
    accepting.verify_mode = ssl.CERT_OPTIONAL  # clients have a token instead
    accepting.num_tickets = 0
    for context in (accepting, connecting):
        _load_pair(context, files)
    connecting.check_hostname = False
    try:
        session = _test_handshake(accepting, connecting, None)
    except ssl.SSLCertVerificationError as error:
        raise CertificateError(_rejection_message(error, files)) from error
    except ssl.SSLError as error:
        raise CertificateError(
            f"the certificate in {files.certificate} failed a test TLS handshake"
            f" ({ssl_reason(error)}); replace it with one that is valid for TLS 1.3"
        ) from error
    connecting.check_hostname = True
    parsed, content = session.getpeercert(), session.getpeercert(binary_form=True)
    assert parsed is not None and content is not None
    begins, ends = (ssl.cert_time_to_seconds(str(parsed[at])) for at in ("notBefore", "notAfter"))
    due = ends - min(RENEW_BEFORE_S, (ends - begins) / 4)
    return LoadedCerts(accepting, connecting, authority, sha256(content).digest(), ends, due)


def key_warnings(path: str) -> Iterator[str]:
    """Yield a warning if every user of this machine can access the private key file at `path`.

    Files in a Kubernetes secret mount are exempt, because they are world-readable by default.
    """
    with suppress(OSError):
        mode = os.stat(path).st_mode & 0o777
        # Kubernetes keeps a mounted secret in a folder whose name begins with two dots.
        is_mounted = any(part.startswith("..") for part in Path(path).resolve().parts)
        if mode & 0o007 and not is_mounted:
            yield f"every user of this machine can use the key {path} (mode {mode:o}); chmod 600 it"


def trust_context(
    authority: bytes, where: str = SENT_CA, checks_name: bool = False
) -> ssl.SSLContext:
    """Return a client TLS context that trusts the CA certificate `authority`, given as PEM.

    Raises CertificateError if it is invalid. `where` names the certificate's source in that error.
    """
    context = _context(ssl.PROTOCOL_TLS_CLIENT, authority, where)
    context.check_hostname = checks_name
    return context


def is_for(alt_names: Collection[tuple[str, str]], name: str) -> bool:
    """Return whether a certificate with this subjectAltName is for a host name or IP address."""
    try:
        address = ip_address(name)
    except ValueError:
        name = name.lower().removesuffix(".")
        label, _, domain = name.partition(".")
        accepted = {name, f"*.{domain}"} if label and "." in domain else {name}
        return any(kind == "DNS" and one.lower() in accepted for kind, one in alt_names)
    addresses = (one for kind, one in alt_names if kind == "IP Address" and one != "<invalid>")
    return address in map(ip_address, addresses)


def _context(protocol: int, authority: bytes, where: str) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    try:
        context.load_verify_locations(cadata=authority.decode("ascii", "ignore"))
    except (ssl.SSLError, ValueError) as error:
        raise CertificateError(
            f"{where} has no certificates in PEM format; it must contain the cluster's CA"
            " certificate"
        ) from error
    return context


def _load_pair(context: ssl.SSLContext, files: CertPaths) -> None:
    for path in (files.certificate, files.key):
        read_file(path)
    try:
        context.load_cert_chain(files.certificate, files.key, password="")
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            raise CertificateError(
                f"the key in {files.key} does not belong to the certificate in {files.certificate};"
                " install a matching key and certificate"
            ) from error
        raise CertificateError(
            f"{files.certificate} and {files.key} could not be loaded; they must be a certificate"
            " and an unencrypted private key in PEM format"
        ) from error
    except OSError as error:  # the file was replaced after the check above
        raise _unreadable(files.certificate, error) from error


def _test_handshake(
    accepting: ssl.SSLContext, connecting: ssl.SSLContext, host: str | None
) -> ssl.SSLObject:
    """Run a TLS handshake in memory, and return its client side. Raises SSLError on failure."""
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = connecting.wrap_bio(to_client, to_server, server_hostname=host)
    server = accepting.wrap_bio(to_server, to_client, server_side=True)
    for side in (client, server, client, server):
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            continue
    return client


def _rejection_message(error: ssl.SSLCertVerificationError, files: CertPaths) -> str:
    code, certificate = error.verify_code, files.certificate
    if code == EXPIRED:
        return f"the certificate in {certificate} or its CA certificate has expired; renew it"
    if code == NOT_YET_VALID:
        return f"the certificate in {certificate} is not valid yet; check the system clock"
    if code in OTHER_AUTHORITY:
        return f"the certificate in {certificate} is not from the authority in {files.authority}"
    if code == PURPOSE:
        return f"the certificate in {certificate} must allow use by both servers and clients"
    return f"the certificate in {certificate} cannot be used ({error.verify_message})"


def ssl_reason(error: ssl.SSLError) -> str:
    return (error.reason or str(error)).replace("_", " ").lower()


def read_file(path: str) -> bytes:
    """Return the content of a TLS file. Raises CertificateError if it is unreadable."""
    try:
        return Path(path).read_bytes()
    except OSError as error:
        raise _unreadable(path, error) from error


def _stamp_of(path: str) -> tuple[int, int, int]:
    try:
        found = os.stat(path)
    except OSError as error:
        raise _unreadable(path, error) from error
    return found.st_mtime_ns, found.st_ino, found.st_size


def _unreadable(path: str, error: OSError) -> CertificateError:
    return CertificateError(
        f"the TLS file {path} cannot be read ({error.strerror}); check its path and permissions"
    )
