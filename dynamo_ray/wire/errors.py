"""The exceptions and failure codes of the wire package.

A WireError ends a connection, or an attempt to connect or listen. A Failure ends a single call. It
is a value rather than an exception, because failed calls are routine for the state machines.
"""

from enum import StrEnum

TOO_MANY = "the server has too many connections; try again later"


class Failure(StrEnum):
    """The reason why a call got no reply.

    After LOST or TIMED_OUT, the other side may have received the request. Otherwise it has not.
    """

    UNSENT = "unsent"  # not connected, or the frame never left this side
    OVERLOADED = "overloaded"  # not sent, because too many calls or bytes were pending
    TOO_LONG = "too long"  # not sent, because it exceeds the other side's frame size limit
    LOST = "lost"  # the connection ended between the call and its reply
    TIMED_OUT = "timed out"  # no reply before the deadline; a late reply is ignored

    @property
    def maybe_received(self) -> bool:
        return self is Failure.LOST or self is Failure.TIMED_OUT


class FrameFault(StrEnum):
    BAD_MAGIC = "bad magic"
    BAD_VERSION = "bad version"
    BAD_FLAGS = "bad flags"
    TOO_LONG = "too long"
    BAD_CHECKSUM = "bad checksum"
    NOT_A_MESSAGE = "not a message"


class RefusalCode(StrEnum):
    """Why a handshake failed. Codes are sent as text, so that newer releases can add more."""

    MALFORMED = "malformed"
    WRONG_TOKEN = "wrong token"
    WRONG_ROLE = "wrong role"
    OTHER_CLUSTER = "other cluster"
    OTHER_PROTOCOL = "other protocol"
    NEWER_PROTOCOL = "newer protocol"  # from a server that does not name its release
    IMPOSTOR = "impostor"
    BUSY = "busy"
    ENCRYPTED = "encrypted"
    CERTIFICATE = "certificate"
    OTHER = "other"


class WireError(Exception):
    """Base class of the wire package's exceptions."""


class FrameError(WireError):
    def __init__(self, fault: FrameFault, detail: str) -> None:
        super().__init__(f"{fault}: {detail}")
        self.fault = fault


class RefusedError(WireError):
    def __init__(self, code: RefusalCode, sentence: str) -> None:
        super().__init__(sentence)
        self.code = code
        self.sentence = sentence


class EncryptedError(RefusedError):
    """The server refused a plaintext connection because it requires TLS."""

    def __init__(self, sentence: str, how: str, authority: bytes) -> None:
        super().__init__(RefusalCode.ENCRYPTED, sentence)
        self.how = how
        self.authority = authority


class CertificateError(WireError, ValueError):
    """This process cannot set up TLS, for example because its certificate is missing or expired."""


class UnreachableError(WireError, ConnectionError):
    """Connecting failed because nothing listens there, or the server hung up or did not respond."""


class NoDescriptorError(UnreachableError):
    """This process could not open a socket, which says nothing about the other side."""


class BusyError(UnreachableError):
    """The TCP connection was established but the handshake timed out, which suggests overload."""


class UnacceptedError(UnreachableError):
    """The server hung up right after the TLS handshake, and may have rejected our certificate.

    This is only a guess: in TLS 1.3, the client completes its handshake before the server checks
    the client's certificate, so a rejection looks like any other disconnect.
    """


class TokenError(WireError, ValueError):
    """A client token is malformed, often because it was not copied in full."""


class PortInUseError(WireError, OSError):
    def __init__(self, host: str, port: int) -> None:
        super().__init__(f"port {port} on {host} is in use by another program; choose another port")
        self.host = host
        self.port = port


class CallError(WireError):
    def __init__(self, failure: Failure) -> None:
        super().__init__(f"the request failed without a reply ({failure})")
        self.failure = failure
