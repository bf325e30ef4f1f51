"""Sets up TLS for connections, and lets the connecting side discover how a cluster uses TLS.

The authentication handshake (wire/handshake.py) covers each side's TLS settings, so a man in the
middle cannot downgrade a connection to plaintext.

A server without TLS answers a TLS connection with the alert `protocol_version`. A server that
requires TLS answers a plaintext HELLO with a REFUSAL of the code `encrypted`. That has three extra
fields, after which the client reconnects with TLS:

- `how`: the location of the members' certificates, or the word `secret` for a pre-shared key;
- the certificate authority's certificates, in PEM;
- a MAC over the HELLO and those two fields, made with the key whose id is in the HELLO.

The MAC of PROOF also covers the SHA-256 of the server's certificate, or PSK_BINDING. In the mode
`secret`, TLS uses a pre-shared key with an (EC)DHE exchange. That key is the HMAC-SHA256 of the
text `dynamo_ray/1 tls`, keyed with the client's authentication key. The PSK identity is the
authentication key's id, in hexadecimal.
"""

import os
import ssl
from collections.abc import Iterable, Sequence
from functools import lru_cache
from hashlib import sha256
from typing import Any

from dynamo_ray.wire.errors import (
    CertificateError,
    RefusalCode,
    RefusedError,
    UnacceptedError,
    UnreachableError,
)
from dynamo_ray.wire.handshake import PLAINTEXT, EncryptionInfo, TlsState
from dynamo_ray.wire.keys import CLIENT, PEER, READER, Credentials, key_id, tls_key
from dynamo_ray.wire.tls.certificates import (
    EXPIRED,
    NOT_YET_VALID,
    OTHER_ADDRESS,
    OTHER_AUTHORITY,
    OTHER_NAME,
    is_for,
    load_certificates,
    read_file,
    ssl_reason,
    trust_context,
)

SECRET = "secret"
# The environment variable that sets a member's encryption method, like `Options.encrypt`.
ENVIRONMENT = "DYNAMO_RAY_ENCRYPT"
# The environment variable that gives a client the path of the cluster's CA certificate.
AUTHORITY = "DYNAMO_RAY_AUTHORITY"
# The one that lists the members' names for such a client, if it dials a tunnel or a load balancer.
TLS_NAME = "DYNAMO_RAY_TLS_NAME"
HAS_TLS_PSK = ssl.HAS_PSK
PSK_NEEDS = "needs a Python whose OpenSSL supports pre-shared keys"
# The first byte of every TLS connection, and the reply to it from a server without TLS.
TLS_BYTE = 0x16
NO_TLS = bytes((21, 3, 3, 0, 2, 2, 70))  # a fatal TLS alert, "protocol version"
PSK_BINDING = b"by the secret"

# The discovered encryption method of each cluster, indexed by the key used to connect to it.
_known: dict[bytes, EncryptionInfo] = {}


def known_encryption(credentials: Credentials) -> EncryptionInfo | None:
    if credentials.role != PEER and (path := os.environ.get(AUTHORITY)):
        names = os.environ.get(TLS_NAME, "").replace(",", " ").split()
        return EncryptionInfo(path, is_fixed=True, names=tuple(names))
    return _known.get(credentials.key)


def remember(credentials: Credentials, encryption: EncryptionInfo | None) -> None:
    if encryption is None:
        _known.pop(credentials.key, None)
    else:
        _known[credentials.key] = encryption


def check_method(how: str, host: str = "") -> None:
    """Raise CertificateError unless a member at `host` can use the encryption method `how`.

    `how` is "" (no TLS), "secret", "ray", or the path of a folder of certificates.
    """
    if how == SECRET and not HAS_TLS_PSK:
        raise CertificateError(f"encrypt='secret' {PSK_NEEDS}; install one, or use certificates")
    if how and how != SECRET:
        certificates = load_certificates(how)
        certificates.now()
        if host:
            certificates.check_address(host)


def client_context(encryption: EncryptionInfo, credentials: Credentials) -> ssl.SSLContext:
    """Return the TLS context for connecting to a member with the given encryption method."""
    if encryption.how == SECRET:
        if not HAS_TLS_PSK:
            raise CertificateError(
                f"the cluster uses encrypt='secret', which {PSK_NEEDS}; install one here,"
                " or start the cluster with certificates"
            )
        return _psk_client_context(credentials.key)
    if credentials.role == PEER:
        return load_certificates(encryption.how).now().connecting
    if encryption.is_fixed:
        # OpenSSL checks only one name, so `check_names` does it if there are more.
        return _trust_file(encryption.how, checks_name=not encryption.names)
    # A name would prove nothing here, because the server has chosen the authority itself.
    return _trust_context(encryption.authority)


def check_names(transport: Any, address: tuple[str, int], names: Sequence[str]) -> None:
    """Raise CertificateError unless the server's certificate is for its host or one of `names`."""
    host, port = address
    alt_names = transport.get_extra_info("ssl_object").getpeercert().get("subjectAltName", ())
    if not any(is_for(alt_names, name) for name in (host, *names)):
        raise CertificateError(
            f"the certificate of {host}:{port} is neither for that address nor for"
            f" {TLS_NAME}={','.join(names)}; check that the address leads to a member, and that"
            " the variable lists that member's own address"
        )


def _trust_file(path: str, checks_name: bool) -> ssl.SSLContext:
    try:
        return _trust_context(read_file(path), path, checks_name)
    except CertificateError as error:
        raise CertificateError(f"{AUTHORITY}: {error}") from error


@lru_cache(maxsize=64)
def _psk_client_context(key: bytes) -> ssl.SSLContext:
    """Return a client TLS context that accepts only servers with the same pre-shared key."""
    context: Any = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    psk = key_id(key).hex(), tls_key(key)
    context.set_psk_client_callback(lambda hint: psk)
    return context  # type: ignore[no-any-return]


_trust_context = lru_cache(maxsize=64)(trust_context)


class ServerTls:
    """A listener's TLS configuration.

    `how` is "" for no TLS, "secret" for keys derived from the cluster's secret, "ray" for Ray's
    certificates, or the path of a folder of certificates.
    """

    def __init__(self, how: str) -> None:
        check_method(how)
        self.how, self.uses_tls = how, bool(how)
        self._keys: dict[str, bytes] = {}
        self._psk_context = self._psk_server_context() if how == SECRET else None
        self._certificates = load_certificates(how) if how not in ("", SECRET) else None

    def set_keys(self, keys: Iterable[bytes]) -> None:
        self._keys = {key_id(key).hex(): tls_key(key) for key in keys}

    def next(self) -> tuple[ssl.SSLContext, bytes]:
        """Return the TLS context and the channel binding for a new incoming connection."""
        if self._psk_context is not None:
            return self._psk_context, PSK_BINDING
        assert self._certificates is not None
        loaded = self._certificates.now()
        return loaded.accepting, loaded.digest

    def secured(self, transport: Any, channel: bytes) -> TlsState:
        """Return how an incoming connection is encrypted, and which roles may log in over it."""
        if not self.how:
            return PLAINTEXT
        if not channel:
            return TlsState(wants=self._wants())
        if self._certificates is None:
            return TlsState(channel)
        certificate = transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
        return TlsState(channel, (CLIENT, READER)) if certificate is None else TlsState(channel)

    def check_address(self, host: str) -> None:
        if self._certificates is not None:
            self._certificates.check_address(host)

    def status(self) -> dict[str, Any]:
        if self._certificates is None:
            return {"by": self.how} if self.how else {}
        status = {"by": "certificates", "expires": self._certificates.now().ends}
        problem = self._certificates.problem
        return {**status, "problem": problem} if problem else status

    def advice(self, wall_s: float) -> list[str]:
        return [] if self._certificates is None else self._certificates.advice(wall_s)

    def _wants(self) -> tuple[EncryptionInfo, EncryptionInfo]:
        if self._certificates is None:
            return EncryptionInfo(SECRET), EncryptionInfo(SECRET)
        authority = self._certificates.now().authority
        return EncryptionInfo(self.how, authority), EncryptionInfo("certificates", authority)

    def _psk_server_context(self) -> ssl.SSLContext:
        context: Any = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3  # for per-connection session keys
        context.num_tickets = 0
        context.set_psk_server_callback(lambda identity: self._keys.get(identity or "", b""))
        return context  # type: ignore[no-any-return]


def channel_binding(transport: Any) -> bytes:
    """Return the channel binding of an outgoing connection, which ties authentication to TLS."""
    tls = transport.get_extra_info("ssl_object")
    if tls is None:
        return b""
    certificate = tls.getpeercert(binary_form=True)
    return PSK_BINDING if certificate is None else sha256(certificate).digest()


REJECTED_HINT = "; if this repeats, the other side rejects this side's certificate: see its log"
TLS_ERRORS = (ssl.SSLError, ConnectionResetError, ConnectionAbortedError)


def sends_certificate(encryption: EncryptionInfo, credentials: Credentials) -> bool:
    return encryption.how != SECRET and credentials.role == PEER


def is_tls_error(error: Exception) -> bool:
    return isinstance(error.__cause__, TLS_ERRORS) or isinstance(error, UnacceptedError)


def tls_error(
    error: Exception, where: str, encryption: EncryptionInfo
) -> RefusedError | UnreachableError:
    advice = f"; {AUTHORITY}={encryption.how} requires TLS with that CA, so correct or unset it"
    problem = _explain(error, where, advice if encryption.is_fixed else "")
    problem.__cause__ = error
    return problem


def _explain(error: Exception, where: str, advice: str) -> RefusedError | UnreachableError:
    if isinstance(error, ssl.SSLCertVerificationError):
        return RefusedError(RefusalCode.CERTIFICATE, _rejection_message(error, where, advice))
    message = f"{where} closed the connection during the TLS handshake{advice}"
    if isinstance(error, ssl.SSLError):
        message = f"the TLS handshake with {where} failed ({ssl_reason(error)}){advice}"
    return RefusedError(RefusalCode.CERTIFICATE, message) if advice else UnreachableError(message)


def _rejection_message(error: ssl.SSLCertVerificationError, where: str, advice: str) -> str:
    code = error.verify_code
    if code == EXPIRED:
        return f"the certificate of {where} has expired; renew it there (no restart is needed)"
    if code == NOT_YET_VALID:
        return f"the certificate of {where} is not valid yet; check this machine's system clock"
    if code in (OTHER_NAME, OTHER_ADDRESS) and advice:  # the authority is pinned
        return (
            f"the certificate of {where} is not for that address; if it is a tunnel or a load"
            f" balancer, set {TLS_NAME} to the addresses of the members behind it"
        )
    if code in (OTHER_NAME, OTHER_ADDRESS):
        return (
            f"the certificate of {where} is not for that address; add the address to the"
            " certificate's subjectAltName, or connect to an address listed there"
        )
    if code in OTHER_AUTHORITY:
        return f"the certificate of {where} is not from the cluster's authority{advice}"
    return f"the certificate of {where} cannot be used ({error.verify_message})"
