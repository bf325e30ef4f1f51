"""Messages that tell waiting clients of changes to linearizable keys (see long_polls.py).

A *watch* is a key and a version number, or 0 for an absent key. It ends with one *notification*,
which says that the key may no longer have that version. The client must read the key to find out.
"""

from collections.abc import Sequence
from typing import ClassVar

from dynamo_ray.core.values import value

Watch = tuple[bytes, int]
SUBSCRIBER_BYTES = 16
MAX_WATCHES = 1000  # in each list of a message


@value
class Poll:
    """A long poll from a coordinator to a node. It adds or drops watches, and awaits a change."""

    KIND: ClassVar[int] = 80
    subscriber: bytes
    number: int  # consecutive for each subscriber
    is_first: bool  # if set, the subscriber's earlier watches are dropped
    keys: Sequence[bytes] = ()  # with `versions`, the watches to add
    versions: Sequence[int] = ()
    ended_keys: Sequence[bytes] = ()  # with `ended_versions`, the watches to drop
    ended_versions: Sequence[int] = ()


@value
class ClientPoll(Poll):
    """A long poll from a client to a coordinator. It adds or drops watches, and awaits a change."""

    KIND: ClassVar[int] = 78


@value
class Notices:
    """The reply to a long poll: the watched keys that may have changed."""

    KIND: ClassVar[int] = 79
    keys: Sequence[bytes] = ()  # with `versions`, the watches that have ended
    versions: Sequence[int] = ()
    pause_ms: int = 0  # how long to wait before a poll that changes no watch
    is_lost: bool = False  # the member does not have the subscriber's watches
