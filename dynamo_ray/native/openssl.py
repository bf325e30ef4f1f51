"""Gives the C code access to the OpenSSL that Python's `ssl` has loaded (loop/openssl.h).

That is impossible if `_ssl` is built into the Python executable, or does not export OpenSSL.
"""

from __future__ import annotations

import ssl
import sys
from functools import cache
from typing import Any

from dynamo_ray.native import module


def native_cipher(tls: ssl.SSLObject) -> Any:
    """Return the cipher in C (loop/cipher.c) for a TLS connection, or None if there is none."""
    compiled = module()
    if compiled is None or not _load_openssl(compiled):
        return None
    return compiled.native_cipher(getattr(tls, "_sslobj", None))


def has_native_cipher() -> bool:
    """Return whether the TLS connections of this process get the cipher in C."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    return native_cipher(context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), True)) is not None


@cache
def _load_openssl(compiled: Any) -> bool:
    path = getattr(sys.modules["_ssl"], "__file__", None)
    return path is not None and compiled.load_openssl(path, ssl.OPENSSL_VERSION_NUMBER)
