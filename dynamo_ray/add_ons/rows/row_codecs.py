"""Converts a dataset's rows (dicts) to and from instances of a class that is used as a codec."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, get_args

from dynamo_ray.add_ons.rows.instances import from_cell
from dynamo_ray.codecs import CodecName, codec
from dynamo_ray.codecs.converters import MismatchError
from dynamo_ray.codecs.records import field_names
from dynamo_ray.codecs.typed import TypedCodec
from dynamo_ray.errors import WrongTypeError


def row_encoder(given: Any, key: Sequence[str] = ()) -> Callable[[Any], bytes]:
    """Return a function that encodes a table row or cell with the codec `given`.

    If the codec is a class, each row (a dict) is first converted to an instance of it. The columns
    named in `key` are left out of the instance, unless the class declares them.
    """
    found = codec(given)
    if (typed := _typed(found)) is None:
        return found.encode
    converter = typed.converter
    left_out = set(key).difference(field_names(converter))

    def encode(value: Any) -> bytes:
        if left_out:
            value = {name: cell for name, cell in value.items() if name not in left_out}
        try:
            value = from_cell(converter, value)
        except MismatchError as error:
            raise WrongTypeError(
                f"the row is not a valid {found.name}: {typed.explain(error)}"
            ) from None
        return found.encode(value)

    return encode


def row_converter(given: Any, key: Sequence[str] = ()) -> Callable[[Any], Any] | None:
    """Return an instance-to-dict function if the user's codec `given` is a class, or else None.

    The dict has the names of the fields, except where `key` names a field by its alias.
    """
    if (typed := _typed(given)) is None:
        return None
    converter = typed.converter
    to_dict, fields = partial(converter.convert, storing=True), field_names(converter)
    own = getattr(converter, "fields", ())
    if aliases := {fields[name]: name for name in key if fields.get(name) and name not in own}:
        return lambda value: {aliases.get(name, name): one for name, one in to_dict(value).items()}
    return to_dict


def recorded_name(given: Any) -> str:
    """Return the name of a codec in a table's record, which is "custom" if it needs users' code."""
    found = codec(given)
    name: Any = found.name
    return name if name in get_args(CodecName) and found == codec(name) else "custom"


def _typed(given: Any) -> TypedCodec | None:
    unchecked = getattr(codec(given).encode, "encode", None)
    owner = getattr(unchecked, "__self__", None)
    return owner if isinstance(owner, TypedCodec) else None
