"""BLAKE2b, for the modules that are imported first. Raises ImportError if it is unusable."""

from hashlib import blake2b

__all__ = ["blake2b"]

try:
    blake2b(digest_size=8)
except (TypeError, ValueError) as error:
    raise ImportError(
        "dynamo_ray needs BLAKE2b with a custom digest size, which this Python does not allow"
        " (FIPS mode?); use another build of Python, such as that of python.org or conda-forge"
    ) from error
