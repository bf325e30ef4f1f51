"""Keeps the secrets in a URI out of messages, even if the URI is malformed."""

import re
from collections.abc import Iterator
from itertools import groupby

MASK = "***"
# One slash is enough, because `pathlib` makes one of two.
SCHEME = re.compile(r"[A-Za-z][A-Za-z0-9+.-]{1,30}(://?|//(?=[^/]*:))")
HOST = re.compile(r"(\[[0-9a-fA-F:.]*\]|[^:@]*)(:[0-9]{1,5})?")
# What precedes the @ is no secret in these: it is a container, a user's name or a keyword.
PUBLIC_USER = re.compile(r"((abfss?|hdfs|viewfs)://[\w.$-]+|gc?s://anonymous)@")
# Any other option may be a secret, such as the signature in an Azure URI.
PUBLIC_OPTION = re.compile(
    r"(region|scheme|endpoint_override|allow_(bucket_creation|bucket_deletion|delayed_open)"
    r"|tls_(ca_file_path|ca_dir_path|verify_certificates)|smart_defaults|location|project_id"
    r"|retry_limit_seconds|(blob|dfs)_storage_authority|enable_tls|credential_kind"
    r"|background_writes|user|replication|buffer_size|default_block_size|kerb_ticket)"
    r"=((?!%40)[^@?#;=])*"
)
SHORTEST_PIECE = 4  # shorter pieces of a secret also occur in ordinary words


class SecretUri(str):
    """A complete URI whose `repr` hides its secrets."""

    __slots__ = ()

    def __repr__(self) -> str:
        return repr(masked(str(self)))


def masked(uri: str) -> str:
    """Return `uri` with a mask over all that may be secret. A local path is left as it is."""
    spans = list(_secret_spans(uri))
    if not spans:
        return uri
    hidden = {at for start, end in spans for at in range(start, end)}
    runs = groupby(range(len(uri)), hidden.__contains__)
    return "".join(MASK if hide else "".join(uri[at] for at in run) for hide, run in runs)


def masked_in(text: str, uri: str) -> str:
    """Mask the secrets of `uri` in a text that may quote it, whole or in part."""
    pieces = set[str]()
    for start, end in _secret_spans(uri):
        secret = uri[start:end]
        decoded = re.sub("%([0-9a-fA-F]{2})", lambda found: chr(int(found[1], 16)), secret)
        for form in secret, decoded, repr(secret)[1:-1]:
            pieces.update([form], form.split(":"), re.split("[:/@?#&,]", form))
    if not pieces:
        return text
    parts = text.split(uri)
    for piece in sorted(pieces, key=lambda piece: (-len(piece), piece)):
        if len(piece) >= SHORTEST_PIECE:
            parts = [part.replace(piece, MASK) for part in parts]
    return masked(uri).join(parts)


def without_secrets(uri: str) -> str:
    """Return a well-formed `uri` without its secrets, as a URI of the same place."""
    if "://" not in uri:
        return uri
    path, _, query = uri.partition("?")
    if not PUBLIC_USER.match(path):
        path = re.sub("^([^/]*//)[^/]*@", r"\1", path)
    options = "&".join(filter(PUBLIC_OPTION.fullmatch, query.split("&")))
    return f"{path}?{options}" if options else path


def _secret_spans(uri: str) -> Iterator[tuple[int, int]]:
    scheme = SCHEME.search(uri)
    if scheme is None or (uri.startswith(("/", ".", "~")) and "://" not in uri):
        return
    start = (PUBLIC_USER.match(uri, scheme.start()) or scheme).end()
    host = re.split("[/?#]", uri[start:].lstrip("/"), maxsplit=1)[0]
    if "@" in uri[start:] and (":" in host or "@" in host):
        yield start, uri.rindex("@")  # the last one, because a password may have any character
    elif not HOST.fullmatch(host):
        yield start, len(uri)  # a password without an @ to end it
    if query := re.compile(r"[?#]|&(?=\w+=)").search(uri, start):
        for option in re.compile(r"(?=[^&])([\w.-]+=(?=[^=&]))?([^&]*)").finditer(uri, query.end()):
            if not PUBLIC_OPTION.fullmatch(option[0]):
                yield option.span(2)
