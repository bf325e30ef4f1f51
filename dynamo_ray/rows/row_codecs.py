"""Converts a dataset's rows (dicts) to and from instances of a class that is used as a codec."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from dynamo_ray.codecs import codec
from dynamo_ray.codecs.converters import Converter, MismatchError
from dynamo_ray.codecs.typed import TypedCodec
from dynamo_ray.errors import WrongTypeError


def row_encoder(given: Any, key: Sequence[str] = ()) -> Callable[[Any], bytes]:
    """Return a function that encodes a table row or cell with the codec `given`.

    If the codec is a class, each row (a dict) is first converted to an instance of it. The columns
    named in `key` are left out of the instance, unless the class declares them.
    """
    found, converter = codec(given), _converter(given)
    if converter is None:
        return found.encode
    left_out = set(key).difference(getattr(converter, "fields", ()))

    def encode(value: Any) -> bytes:
        if left_out:
            value = {name: cell for name, cell in value.items() if name not in left_out}
        try:
            value = converter.convert(value, False)
        except MismatchError as error:
            if key:  # a cell may be an instance already
                raise WrongTypeError(f"the row is not a valid {found.name}: {error}") from None
        return found.encode(value)

    return encode


def row_converter(given: Any) -> Callable[[Any], Any] | None:
    """Return an instance-to-dict function if the user's codec `given` is a class, or else None."""
    converter = _converter(given)
    return None if converter is None else partial(converter.convert, storing=True)


def _converter(given: Any) -> Converter | None:
    unchecked = getattr(codec(given).encode, "encode", None)
    owner = getattr(unchecked, "__self__", None)
    return owner.converter if isinstance(owner, TypedCodec) else None
