"""Tells the codec and the columns of a stored row from its bytes. It runs no code of a pickle."""

import json
import pickletools
import re
from collections.abc import Set
from contextlib import suppress
from typing import Any

import msgpack

from ..keys.object_text import MAGIC, decoded

_STARTS = re.compile(
    rb"(?P<objects>%b)|(?P<json>\s*\{)|(?P<cloudpickle>\x80[\x02-\x05])|(?P<msgpack>[\x81-\x8f\xde])"
    % MAGIC
)


def codec_of(value: bytes) -> str:
    """Return the codec whose rows begin like `value`, or "". A class gives "objects"."""
    return (found.lastgroup or "") if (found := _STARTS.match(value)) else ""


def columns_of(value: bytes, known: Set[str]) -> Set[str]:
    """Return the names of a row's columns, or none if `value` is no row.

    A pickle counts as a row only if it mentions all the `known` columns.
    """
    with suppress(ValueError, TypeError, RecursionError):
        if (codec := codec_of(value)) == "cloudpickle":
            texts = {text for _, text, _ in pickletools.genops(value) if type(text) is str}
            return known if known <= texts else set()
        decode: Any = {"objects": decoded, "json": json.loads}.get(codec, msgpack.unpackb)
        if isinstance(row := decode(value), dict):
            return row.keys()
    return set()
