"""The handshake in which both sides of a connection prove that they hold the same key.

It consists of four messages. The server may send REFUSAL (code, message) instead of either reply.

    client: HELLO      protocol, frame size limit, role, key id, nonce, cluster id, deployment,
                       version of its release
    server: CHALLENGE  protocol, nonce
    client: PROOF      MAC, monotonic time
    server: WELCOME    MAC, cluster id, server id, incarnation, monotonic time, frame size limit,
                       deployment

Each MAC is an HMAC-SHA256 over a label for the sending side and all fields sent so far, so a proof
cannot be replayed, reflected or altered. The proofs also cover the TLS channel, so they cannot be
relayed to another connection. The server reveals its identity only after the client's proof.

Only TLS protects the messages after the handshake. A server that requires TLS refuses a plaintext
HELLO with authenticated instructions for reconnecting (wire/tls/encryption.py). Any other REFUSAL
is unauthenticated and can only end the attempt. Its message is truncated and stripped of control
characters before it is shown.

The server refuses a client whose protocol does not work with its own (core/release.py). Every
release must be able to read that refusal and the HELLO before it, so their fields never move.

The role is `peer`, `client` or `reader` (wire/keys.py). The deployment id is empty if the sender
has none, and the server refuses another than its own with the code `other cluster`. Each side uses
the other's monotonic time to compute the deadlines of its requests.
"""

import hmac
from collections.abc import Mapping
from dataclasses import dataclass, field

from dynamo_ray.core.release import OWN, Release, mismatch
from dynamo_ray.wire.errors import EncryptedError, RefusalCode, RefusedError
from dynamo_ray.wire.frames import (
    HEADER_BYTES,
    MAX_FRAME_BYTES,
    PREAUTH_FRAME_BYTES,
    Message,
    pack,
)
from dynamo_ray.wire.keys import CLIENT, PEER, READER, Credentials, key_id

HELLO, CHALLENGE, PROOF, WELCOME, REFUSAL = 1, 2, 3, 4, 5
NONCE_BYTES = 32
_REFUSAL_CHARS, _VERSION_CHARS = 300, 32
_IS_ENCRYPTED = "the cluster's connections are encrypted; connect again with TLS"


@dataclass(frozen=True)
class Identity:
    cluster_id: bytes
    server_id: bytes
    incarnation: bytes
    deployment_id: bytes = b""


@dataclass(frozen=True)
class Login:
    """The key that both sides of a connection have proved, and a value unique to the connection."""

    key: bytes = field(default=b"", repr=False)
    binding: bytes = b""


@dataclass(frozen=True)
class Welcome:
    identity: Identity
    remote_ms: int  # the other side's monotonic clock when it sent this
    protocol: int
    max_frame_bytes: int  # the longest payload that the other side accepts
    login: Login = field(default=Login(), compare=False)


@dataclass(frozen=True)
class ClientInfo:
    """The server's information about the connecting side, from a successful handshake."""

    role: str
    remote_ms: int
    protocol: int
    max_frame_bytes: int
    login: Login = field(default=Login(), compare=False)


@dataclass(frozen=True, slots=True)
class EncryptionInfo:
    """The encryption method for connecting to a member, and the CA certificate to trust, if any.

    `is_fixed` is True if the user configured the method. A server cannot override a fixed method.
    Its certificate must then be for the dialled host, or for one of `names`.
    """

    how: str
    authority: bytes = b""
    is_fixed: bool = False
    names: tuple[str, ...] = ()


@dataclass(frozen=True)
class TlsState:
    """The TLS properties of an incoming connection, which the server needs to authenticate it."""

    channel: bytes = b""  # the TLS channel binding, which the MACs cover; empty in plaintext
    admits: tuple[str, ...] = (PEER, CLIENT, READER)  # the roles that may authenticate
    # Set only if the connection is in plaintext although TLS is required: the encryption methods
    # that peers and clients, in that order, must reconnect with.
    wants: tuple[EncryptionInfo, EncryptionInfo] | None = None


PLAINTEXT = TlsState()


class ConnectingHandshake:
    def __init__(
        self,
        credentials: Credentials,
        nonce: bytes,
        *,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        release: Release = OWN,
    ) -> None:
        assert len(nonce) == NONCE_BYTES
        self.outcome: Welcome | RefusedError | None = None
        self.channel = b""  # must be set before the first answer arrives
        self._credentials = credentials
        self._nonce = nonce
        self._release = release
        identifier = key_id(credentials.key)
        self.hello: Message = [
            0, HELLO, release.protocol, max_frame_bytes, credentials.role, identifier, nonce,
            credentials.cluster_id, credentials.deployment_id, release.version,
        ]  # fmt: skip
        self._challenge: Message | None = None
        self._proof: Message = []

    def on_message(self, message: Message, now_ms: int) -> Message | None:
        if self.outcome is None:
            try:
                _check_flat(message)
                return self._answer(message, now_ms)
            except RefusedError as refused:
                self.outcome = refused
        return None

    def _answer(self, message: Message, now_ms: int) -> Message | None:
        kind = message[1]
        if kind == REFUSAL:
            raise self._refused(message)
        if kind == CHALLENGE and self._challenge is None:
            return self._prove(message, now_ms)
        if kind == WELCOME and self._challenge is not None:
            self.outcome = self._on_welcome(message)
            return None
        raise _malformed(f"the server sent an unexpected handshake message of kind {kind}")

    def _refused(self, message: Message) -> RefusedError:
        """Convert the server's refusal message to an exception."""
        refused, more = _parse_refusal(message), message[4:]
        if refused.code is RefusalCode.NEWER_PROTOCOL:
            return RefusedError(RefusalCode.OTHER_PROTOCOL, mismatch(Release(), self._release))
        if refused.code is not RefusalCode.ENCRYPTED or len(more) < 3:
            return refused
        how, authority, mac = _fields([0, REFUSAL, *more], str, bytes, bytes)
        expected = _mac(self._credentials.key, b"encrypted", self.hello, [how, authority])
        if not hmac.compare_digest(mac, expected):
            return _impostor("the other side could not prove that it holds the cluster's secret")
        return EncryptedError(refused.sentence, how, authority)

    def _prove(self, challenge: Message, now_ms: int) -> Message:
        protocol, nonce = _fields(challenge, int, bytes)
        if not self._release.works_with(Release(protocol=protocol)):
            raise _malformed(f"the server speaks protocol {protocol}, and should have refused ours")
        if nonce == self._nonce or len(nonce) != NONCE_BYTES:
            raise _impostor("the server's handshake nonce is a copy of ours or has the wrong size")
        self._challenge = challenge
        fields = [now_ms]
        channel = _channel_binding(self.channel)
        mac = _mac(self._credentials.key, b"connecting", self.hello, challenge, fields, *channel)
        self._proof = [0, PROOF, mac, *fields]
        return self._proof

    def _on_welcome(self, message: Message) -> Welcome:
        mac, cluster_id, server_id, incarnation, remote_ms, max_frame_bytes, deployment = _fields(
            message, bytes, bytes, bytes, bytes, int, int, bytes
        )
        assert self._challenge is not None
        key, fields = self._credentials.key, message[3:]
        expected = _mac(key, b"accepting", self.hello, self._challenge, self._proof, fields)
        if not hmac.compare_digest(mac, expected):
            raise _impostor("the other side could not prove that it holds the cluster's secret")
        if self._credentials.cluster_id not in (None, cluster_id):
            raise _other_cluster()
        identity = Identity(cluster_id, server_id, incarnation, deployment)
        if self._credentials.accepts and not self._credentials.accepts(identity):
            raise _other_deployment()
        max_frame_bytes = max(max_frame_bytes, PREAUTH_FRAME_BYTES)
        return Welcome(
            identity, remote_ms, self._challenge[2], max_frame_bytes, Login(key, self._proof[2])
        )


class AcceptingHandshake:
    """The server side of the authentication handshake.

    `valid_keys` holds the keys that clients and members may log in with, as {key id: (role, key)}.
    """

    def __init__(
        self,
        identity: Identity,
        valid_keys: Mapping[bytes, tuple[str, bytes]],
        nonce: bytes,
        *,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        release: Release = OWN,
    ) -> None:
        assert len(nonce) == NONCE_BYTES
        self.outcome: ClientInfo | RefusedError | None = None
        self._identity = identity
        self._valid_keys = valid_keys
        self._nonce = nonce
        self._max_frame_bytes = max_frame_bytes
        self._release = release
        self.secured = PLAINTEXT  # must be set before the first message arrives
        self._role, self._key = "", b""
        self._hello: Message | None = None
        self._challenge: Message = []

    def on_message(self, message: Message, now_ms: int) -> Message | None:
        if self.outcome is not None:
            return None
        try:
            _check_flat(message)
            return self._answer(message, now_ms)
        except RefusedError as refused:
            self.outcome = refused
            error = refusal(refused.code, refused.sentence)
            if isinstance(refused, EncryptedError):
                redirection = [refused.how, refused.authority]
                error += [*redirection, _mac(self._key, b"encrypted", message, redirection)]
            return error

    def _answer(self, message: Message, now_ms: int) -> Message:
        if message[1] == HELLO and self._hello is None:
            return self._on_hello(message)
        if message[1] == PROOF and self._hello is not None:
            return self._on_proof(message, now_ms)
        raise _malformed(f"the client sent an unexpected handshake message of kind {message[1]}")

    def _on_hello(self, hello: Message) -> Message:
        protocol, _, role, identifier, nonce, cluster_id = _fields(
            hello, int, int, str, bytes, bytes, (bytes, type(None))
        )
        if cluster_id not in (None, self._identity.cluster_id):
            raise _other_cluster()
        self._role, self._key = self._valid_keys.get(identifier, ("", b""))
        if not self._key:
            raise _unknown_key()
        self._check_release(protocol, hello[9:10])
        if role != self._role:
            reason = f"the token or secret is not valid for the requested role {role[:16]!r}"
            raise RefusedError(RefusalCode.WRONG_ROLE, reason)
        if len(nonce) != NONCE_BYTES:
            raise _malformed(f"the handshake nonce has {len(nonce)} bytes; expected {NONCE_BYTES}")
        if self.secured.wants is not None:
            wants = self.secured.wants[role != PEER]
            raise EncryptedError(_IS_ENCRYPTED, wants.how, wants.authority)
        if role not in self.secured.admits:
            reason = "members of this cluster need a certificate, but none was presented"
            raise RefusedError(RefusalCode.CERTIFICATE, reason)
        (deployment,) = _fields(hello[6:], bytes)
        if len({deployment, self._identity.deployment_id} - {b""}) > 1:
            raise _other_deployment()
        self._hello = hello
        self._challenge = [0, CHALLENGE, self._release.protocol, self._nonce]
        return self._challenge

    def _check_release(self, protocol: int, named: Message) -> None:
        versions = [_printable(one, _VERSION_CHARS) for one in named if isinstance(one, str)]
        theirs = Release(versions[0], protocol) if versions else Release(protocol=protocol)
        if not self._release.works_with(theirs):
            raise RefusedError(RefusalCode.OTHER_PROTOCOL, mismatch(self._release, theirs))

    def _on_proof(self, proof: Message, now_ms: int) -> Message:
        mac, remote_ms = _fields(proof, bytes, int)
        assert self._hello is not None
        if key_id(self._key) not in self._valid_keys:  # it was revoked after the HELLO
            raise _unknown_key()
        channel = _channel_binding(self.secured.channel)
        expected = _mac(self._key, b"connecting", self._hello, self._challenge, proof[3:], *channel)
        if not hmac.compare_digest(mac, expected):
            reason = "authentication failed: the key is wrong, or the message was altered"
            raise RefusedError(RefusalCode.WRONG_TOKEN, reason)
        protocol, max_frame_bytes = self._hello[2], max(self._hello[3], PREAUTH_FRAME_BYTES)
        login = Login(self._key, mac)
        self.outcome = ClientInfo(self._role, remote_ms, protocol, max_frame_bytes, login)
        ids = self._identity
        fields = [ids.cluster_id, ids.server_id, ids.incarnation, now_ms, self._max_frame_bytes]
        fields.append(ids.deployment_id)
        mac = _mac(self._key, b"accepting", self._hello, self._challenge, proof, fields)
        return [0, WELCOME, mac, *fields]


def refusal(code: RefusalCode, sentence: str) -> Message:
    return [0, REFUSAL, str(code), sentence]


def _mac(key: bytes, label: bytes, *fields: Message) -> bytes:
    return hmac.digest(key, b"dynamo_ray/1 " + label + pack(fields)[HEADER_BYTES:], "sha256")


def _channel_binding(channel: bytes) -> list[Message]:
    return [[channel]] if channel else []


def _fields(message: Message, *types: type | tuple[type, ...]) -> Message:
    """Return a message's leading fields, or raise RefusedError if they do not match `types`.

    Any further fields are ignored, so that newer releases can add some.
    """
    fields = message[2 : 2 + len(types)]
    if len(fields) < len(types) or not all(map(isinstance, fields, types, strict=False)):
        raise _malformed("a handshake message has too few fields, or a field of the wrong type")
    return fields


def _check_flat(message: Message) -> None:
    # A list could be nested too deeply to be re-encoded for the MAC.
    if any(isinstance(one, list) for one in message):
        raise _malformed("a handshake message contains a list, but only scalar fields are allowed")


def _parse_refusal(message: Message) -> RefusedError:
    code, reason = _fields(message, str, str)
    known = RefusalCode(code) if code in tuple(RefusalCode) else RefusalCode.OTHER
    if known is not RefusalCode.OTHER_PROTOCOL:
        reason = f"the handshake was refused by the other side: {reason[:_REFUSAL_CHARS]}"
    return RefusedError(known, _printable(reason, 2 * _REFUSAL_CHARS))


def _printable(text: str, most: int) -> str:
    return "".join(char if char.isprintable() else "?" for char in text[:most])


def _malformed(reason: str) -> RefusedError:
    return RefusedError(RefusalCode.MALFORMED, reason)


def _impostor(reason: str) -> RefusedError:
    return RefusedError(RefusalCode.IMPOSTOR, reason)


def _unknown_key() -> RefusedError:
    return RefusedError(
        RefusalCode.WRONG_TOKEN,
        "the token or secret belongs to another cluster or is no longer valid; use this"
        " cluster's current one",
    )


def _other_deployment() -> RefusedError:
    return RefusedError(
        RefusalCode.OTHER_CLUSTER,
        "the server runs from another copy of the cluster's data directory; check the address",
    )


def _other_cluster() -> RefusedError:
    return RefusedError(
        RefusalCode.OTHER_CLUSTER,
        "the server belongs to a different cluster than the one requested; check the address",
    )
