"""The fast path's parser for a single INCR, INCRBY, or SET without options.

It bypasses the full parser and the command handlers, so it must build the same write as they would.
Any command that might be invalid is left to the slow path.
"""

from dynamo_ray.add_ons.redis.logic.batch_queues import WriteFields
from dynamo_ray.add_ons.redis.logic.databases import stored_key
from dynamo_ray.add_ons.redis.logic.own_keys import is_surely_users
from dynamo_ray.add_ons.redis.parser import BULK_HEADERS, SHORT_BYTES
from dynamo_ray.core.messages.exact import IF_INTEGER, Kind
from dynamo_ray.core.settings import Limits

SET, ADD = Kind.SET, Kind.ADD
MAX_DIGITS = 18  # so many always fit into 64 bits


def plain_write(
    data: bytes, limits: Limits, database: int = 0
) -> tuple[str, bytes, WriteFields] | None:
    """Parse `data` as exactly one short Redis command: SET without options, INCR or INCRBY.

    Returns (command name, exact key, the fields of the equivalent `Write` operation), or None if
    the input needs the general parser.
    """
    if len(data) > SHORT_BYTES:
        return None
    write: WriteFields
    match data.split(b"\r\n"):
        case b"*3", b"$3", b"SET" | b"set", key_header, key, header, value, b"":
            name, write = "set", (SET, value, None, 0)
        case b"*2", b"$4", b"INCR" | b"incr", key_header, key, b"":
            header, value = b"$1", b"1"
            name, write = "incr", (ADD, value, IF_INTEGER, 0)
        case b"*3", b"$6", b"INCRBY" | b"incrby", key_header, key, header, value, b"":
            if not value.isdigit() or value.startswith(b"0") or len(value) > MAX_DIGITS:
                return None
            name, write = "incrby", (ADD, value, IF_INTEGER, 0)
        case _:
            return None
    key_bytes, value_bytes = len(key), len(value)
    if key_header != BULK_HEADERS[key_bytes] or header != BULK_HEADERS[value_bytes]:
        return None
    if database:
        key = stored_key(database, key)
    elif not is_surely_users(key):
        return None
    fits = 0 < len(key) <= limits.key_bytes and value_bytes <= limits.value_bytes
    return (name, key, write) if fits else None
