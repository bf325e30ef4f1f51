"""Makes the pyarrow file system for a URI, with time limits on its requests."""

import re
from typing import Any

import pyarrow as pa
from pyarrow import fs

SILENCE_S = 5.0  # a request fails when no bytes have moved for this long
# pyarrow may accept these options only in a URI, and a file system made anew would lose them.
URI_ONLY = re.compile(r"[?&](tls_\w+|smart_defaults)")
# With a slash in the secret key, the access key may pass for a bucket and the secret for a path.
BARE_SECRET = re.compile(r"s3://[^/?#@]*:[^/?#@]*[/?#].*@", re.DOTALL)
MALFORMED = "the URI is malformed; percent-encode special characters, such as / in a secret as %2F"


def system_at(uri: str) -> tuple[Any, str]:
    """Return (file system, path in it). Its errors may quote the secrets in `uri`."""
    if BARE_SECRET.match(uri):
        raise pa.ArrowInvalid(MALFORMED)
    if uri.startswith(("gs://", "gcs://")):
        uri = _with_default(uri, "retry_limit_seconds", f"{SILENCE_S:g}")  # not 15 minutes
    elif uri.startswith(("abfs://", "abfss://")):
        # A process cannot exit while one of pyarrow's own threads waits for a server.
        uri = _with_default(uri, "background_writes", "false")
    try:
        system, path = fs.FileSystem.from_uri(uri)
    except (ValueError, ImportError) as error:
        # These two errors name the offending character, which may be part of a secret.
        is_malformed = isinstance(error, UnicodeError) or "Cannot parse URI" in str(error)
        raise pa.ArrowInvalid(MALFORMED if is_malformed else str(error)) from None
    if system.type_name != "s3":
        return system, path
    # A URI cannot set time limits, and pyarrow's own retries take minutes if a server hangs.
    _, (options,) = system.__reduce__()
    if not options.keys() >= set(URI_ONLY.findall(uri)):
        return system, path
    options |= {"connect_timeout": SILENCE_S, "request_timeout": SILENCE_S}
    if "allow_delayed_open" in options:  # a small file then takes one request instead of three
        options["allow_delayed_open"] = True
    return fs.S3FileSystem(**options, retry_strategy=fs.AwsDefaultS3RetryStrategy(1)), path


def _with_default(uri: str, option: str, value: str) -> str:
    return uri if f"{option}=" in uri else f"{uri}{'&' if '?' in uri else '?'}{option}={value}"
