"""Converts the typed JSON of DynamoDB's and MongoDB's exports to plain values."""

import base64
import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from dynamo_ray.add_ons.rows.encoding import Number

DYNAMODB = "DynamoDB items, stored as plain JSON without their type names"
MONGODB = "MongoDB documents, stored as plain JSON without wrappers such as $oid"
WRAPPED = (
    "MongoDB documents, stored with wrappers such as $oid, because the first one's key has none, "
    "or --value names one"
)
JSON_NUMBER = re.compile(r"-?(?:0|[1-9][0-9]*)(\.[0-9]+)?([eE][-+]?[0-9]+)?")
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
# What the conversions raise for a value that does not fit its type.
INVALID = (ValueError, TypeError, LookupError, ArithmeticError)


def _checked(kind: type, value: Any) -> Any:
    if not isinstance(value, kind):
        raise TypeError(f"expected a {kind.__name__}")
    return value


def _number(text: Any) -> int | float | Number:
    if not JSON_NUMBER.fullmatch(_checked(str, text)):
        number = Decimal(text)
        if not number.is_finite():
            return float(number)
        text = str(number)
    return int(text) if text.lstrip("-").isdigit() else Number(text)


def _binary(text: Any) -> bytes:
    return base64.b64decode(text, validate=True)


def _each(convert: Callable[[Any], Any]) -> Callable[[Any], list[Any]]:
    return lambda values: [convert(one) for one in _checked(list, values)]


def _attributes(item: Any) -> dict[str, Any]:
    return {name: _attribute(one) for name, one in _checked(dict, item).items()}


def _attribute(typed: Any) -> Any:
    ((name, value),) = _checked(dict, typed).items()
    return DYNAMODB_TYPES[name](value)


DYNAMODB_TYPES: dict[str, Callable[[Any], Any]] = {
    "S": lambda value: _checked(str, value),
    "N": _number,
    "B": _binary,
    "BOOL": lambda value: _checked(bool, value),
    "NULL": lambda value: None,
    "M": _attributes,
    "L": _each(_attribute),
    "SS": _each(lambda value: _checked(str, value)),
    "NS": _each(_number),
    "BS": _each(_binary),
}


def dynamodb_item(row: dict[str, Any]) -> dict[str, Any] | None:
    """Return the plain attributes of a DynamoDB item, or None if `row` is not one."""
    if row.keys() == {"PutRequest"} and isinstance(row["PutRequest"], dict):
        row = row["PutRequest"] if "Item" in row["PutRequest"] else row
    is_wrapped = "Item" in row and row.keys() <= {"Item", "ConsumedCapacity"}
    for item in (row["Item"], row) if is_wrapped else (row,):
        if isinstance(item, dict) and isinstance(next(iter(item.values()), None), dict):
            try:
                return _attributes(item)
            except INVALID:
                continue
    return None


def is_dynamodb_key(value: Any) -> bool:
    """Return whether `value` is a key attribute with its type, such as {"S": "text"}."""
    if not isinstance(value, dict) or len(value) != 1:
        return False
    return any(isinstance(value.get(name), str) for name in "SNB")


def is_dynamodb_change(row: dict[str, Any]) -> bool:
    """Return whether `row` is a change record from an incremental DynamoDB export."""
    return "Metadata" in row and isinstance(row.get("Keys"), dict)


def is_dynamodb_delete(row: dict[str, Any]) -> bool:
    """Return whether `row` is the request of a batch write that deletes an item."""
    request = row.get("DeleteRequest") if len(row) == 1 else None
    return isinstance(request, dict) and request.keys() == {"Key"}


def _date(value: Any) -> str:
    # The relaxed form has text, and the canonical form milliseconds. Both give the same result.
    if isinstance(value, str):
        if re.search(r"[.,]\d{3}0*[1-9]", value):
            raise ValueError("finer than milliseconds")
        moment = datetime.fromisoformat(value)
        moment = moment.astimezone(UTC) if moment.tzinfo else moment
    else:
        moment = EPOCH + timedelta(milliseconds=_checked(int, mongodb_value(value)))
    precision = "milliseconds" if moment.microsecond else "seconds"
    return f"{moment.replace(tzinfo=None).isoformat(timespec=precision)}Z"


def _bson_binary(value: Any) -> bytes | str:
    data = _binary(value["base64"])
    return str(UUID(bytes=data)) if int(value["subType"], 16) == 4 else data


# Types that JSON has no equivalent for, such as $regularExpression, keep their wrappers.
MONGODB_TYPES: dict[str, Callable[[Any], Any]] = {
    **dict.fromkeys(("$oid", "$symbol", "$uuid"), lambda value: _checked(str, value)),
    **dict.fromkeys(("$numberInt", "$numberLong", "$numberDouble", "$numberDecimal"), _number),
    "$date": _date,
    "$binary": _bson_binary,
    "$undefined": lambda value: None,
}


def mongodb_value(value: Any) -> Any:
    """Return `value` without the type wrappers of MongoDB's Extended JSON, such as `$oid`."""
    if isinstance(value, list):
        return [mongodb_value(one) for one in value]
    if not isinstance(value, dict):
        return value
    if value.keys() == {"$binary", "$type"}:
        value = {"$binary": {"base64": value["$binary"], "subType": value["$type"]}}
    if len(value) == 1 and (name := next(iter(value))) in MONGODB_TYPES:
        try:
            return MONGODB_TYPES[name](value[name])
        except INVALID:  # such as a date after the year 9999
            return value
    return {name: mongodb_value(one) for name, one in value.items()}
