"""Codecs that store `int` and `float` as decimal text, the format of `exact.add` and Redis."""

from dataclasses import dataclass
from typing import Any

from dynamo_ray.codecs.converters import Leaf, MismatchError
from dynamo_ray.errors import WrongTypeError


@dataclass(frozen=True)
class NumberCodec:
    """Encodes numbers of one type as text."""

    kind: type

    def encode(self, value: Any) -> bytes:
        try:
            number = Leaf(self.kind).convert(value, True)
        except MismatchError as error:
            raise WrongTypeError(str(error)) from None
        if type(number) is int and self.kind(number) != number:
            raise ValueError("a float cannot hold this int exactly; use codec=int")
        return repr(number).encode()

    def decode(self, data: bytes) -> Any:
        try:
            return self.kind(data)
        except ValueError:
            raise ValueError(
                f"the value is no {self.kind.__name__} in decimal text; read it with the codec"
                " that wrote it"
            ) from None
