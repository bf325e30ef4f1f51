"""Maps the keys of Redis' numbered databases to exact keys.

A key of database 0 is the exact key of the same name. Each other database has a prefix.
"""

from dynamo_ray.add_ons.keys import DATABASES_PREFIX

DATABASES = 16  # as in Redis by default
PREFIXES = (b"", *(b"%b%d:" % (DATABASES_PREFIX, number) for number in range(1, DATABASES)))
_NUMBERS = {prefix: number for number, prefix in enumerate(PREFIXES)}
_UNUSED_PREFIX = DATABASES_PREFIX + b"0:"


def stored_key(database: int, name: bytes) -> bytes:
    """Return the exact key that a client of `database` means by `name`."""
    if database:
        return PREFIXES[database] + name if name else name  # an empty key stays invalid
    # Database 0 must not reach the others. It gets a key that is absent and cannot be written.
    return _UNUSED_PREFIX + name if name.startswith(DATABASES_PREFIX) else name


def database_of(key: bytes) -> int:
    """Return the number of the database to which an exact key belongs."""
    if not key.startswith(DATABASES_PREFIX):
        return 0
    return _NUMBERS.get(key[: key.find(b":", len(DATABASES_PREFIX)) + 1], 0)
