"""Lets the C extension call the OpenSSL library that Python's `ssl` has loaded (loop/openssl.h).

That is impossible if `_ssl` is built into the Python executable, or does not export OpenSSL.
"""

from __future__ import annotations

import ssl
import sys
from functools import cache
from typing import TYPE_CHECKING

from dynamo_ray.native import module

if TYPE_CHECKING:
    from dynamo_ray.native._compiled import Cipher, Library

# The C code reads a private struct of `ssl`. Raise this only if tests/wire/tls then passes.
NEWEST_PYTHON = (3, 14)


def native_cipher(tls: ssl.SSLObject) -> Cipher | None:
    """Return a C object that encrypts and decrypts for the connection `tls`, or None if unable."""
    compiled = module()
    if compiled is None or sys.version_info[:2] > NEWEST_PYTHON or not _load_openssl(compiled):
        return None
    return compiled.native_cipher(getattr(tls, "_sslobj", None))


def has_native_cipher() -> bool:
    """Return whether this process encrypts its TLS traffic in the C extension, not in Python."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    return native_cipher(context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), True)) is not None


@cache
def _load_openssl(compiled: Library) -> bool:
    path = getattr(sys.modules["_ssl"], "__file__", None)
    return path is not None and compiled.load_openssl(path, ssl.OPENSSL_VERSION_NUMBER)
