"""The names of the keys that hold LangGraph threads and items: part of the stored format."""

import hashlib
from typing import NamedTuple
from urllib.parse import unquote_to_bytes

from dynamo_ray.errors import BadRequestError
from dynamo_ray.langgraph.threads.records import BlobRef, Paged

LONGEST_NAME = 150  # in bytes; a longer name is replaced by its hash
ID_BYTES = 36  # how much of a checkpoint's id the key of a page holds: all of a UUID
PIECE_BYTES = 1_000_000
MAX_PAGES = 10**12 - 1
# An item's longer key, if the cluster refuses it, keeps its beginning and gets a tag and its hash.
LONGEST_KEY, KEPT_BYTES, HASH_TAG = 1024, 950, b"\xff\xff"


class Page(NamedTuple):
    """A summary of a stored batch of old LangGraph checkpoints, parsed from the batch's key.

    The `*_so_far` fields also cover all older batches, so a search knows when it can stop.
    """

    key: bytes
    position: int  # from 1; the root namespace has one count, and all others share a second
    last: int  # the greatest entry number
    lowest: bytes  # the range of checkpoint ids, as returned by `id_bound`
    highest: bytes
    last_so_far: int  # `last` and `highest` over this page and all earlier ones
    highest_so_far: bytes


class ThreadKeys:
    """Builds the names of the keys that store one LangGraph thread."""

    def __init__(self, prefix: str, thread_id: str) -> None:
        start, name = escape(prefix), shorten(thread_id)
        self.head = heads_prefix(prefix) + name
        self.turn = b"%b/turn/%b" % (start, name)
        self.data = b"%b/data/%b/" % (start, name)

    def heartbeat(self, run_id: str) -> bytes:
        return b"%b/%b" % (self.turn, run_id.encode())

    def area_of(self, key: bytes) -> str:
        return key.removeprefix(self.data).partition(b"/")[0].decode()

    def renewal(self, area: str) -> bytes:
        """Return a key used as a timer: once it expires, the thread's TTLs are due for renewal."""
        return b"%b%b/renewed" % (self.data, area.encode())

    def pages(self, area: str, namespace: str | None = None) -> bytes:
        """Return the key prefix of a LangGraph thread's pages (batches of old checkpoints).

        `area` is the random path component under which the thread keeps its pages. `namespace`
        narrows the prefix to one checkpoint namespace.
        """
        start = b"%b%b/page/" % (self.data, area.encode())
        return start if namespace is None else start + shorten(namespace) + b"/"

    def page(self, area: str, namespace: str, last: int, ids: list[str], so_far: Paged) -> bytes:
        """Return the storage key for a batch of old checkpoints, under the prefix `area`.

        The key embeds metadata, so that a search can skip batches without reading them:
        - the range of the batch's checkpoint `ids`, and its highest sequence number, `last`;
        - `so_far`: the batch count, highest id and highest sequence number up to this batch.
        """
        # The key describes the batch, so that a search can skip the batch without reading it.
        lowest, highest, highest_so_far = (
            _escape_bytes(id_bound(one)) for one in (min(ids), max(ids), so_far.highest_id)
        )
        facts = MAX_PAGES - so_far.total, last, lowest, highest, so_far.highest_number
        return self.pages(area, namespace) + b"%012d/%d/%b/%b/%d/%b" % (*facts, highest_so_far)

    def values(self, area: str) -> bytes:
        return b"%b%b/value/" % (self.data, area.encode())

    def value(self, area: str, epoch: int, number: int) -> bytes:
        """Return the key prefix for the chunks of a large value.

        `area` is the random key prefix shared by the thread's values. `epoch` is the sequence
        number of the graph run that wrote the value, and `number` counts the large values within
        that run. Prefixes sort by (`epoch`, `number`).
        """
        return b"%b%012d/%012d/" % (self.values(area), epoch, number)

    def pieces(self, area: str, large: BlobRef) -> list[bytes]:
        start = self.value(area, large.epoch, large.number)
        return [b"%b%d" % (start, index) for index in range(-(-large.size // PIECE_BYTES))]

    def split(self, area: str, large: BlobRef, value: bytes) -> dict[bytes, bytes]:
        """Split a large `value` into chunks, and return {storage key: chunk}."""
        return {
            key: value[index * PIECE_BYTES : (index + 1) * PIECE_BYTES]
            for index, key in enumerate(self.pieces(area, large))
        }


def heads_prefix(prefix: str) -> bytes:
    return escape(prefix) + b"/head/"


def parse_page(key: bytes) -> Page:
    inverted, last, lowest, highest, last_so_far, highest_so_far = map(
        unquote_to_bytes, key.split(b"/")[-6:]
    )
    position = MAX_PAGES - int(inverted)
    return Page(key, position, int(last), lowest, highest, int(last_so_far), highest_so_far)


def parse_piece(key: bytes) -> tuple[int, int]:
    """Parse the key of one chunk of a large value, and return the id of that value.

    The id is (number of the graph run that wrote the value, the value's number within that run).
    """
    epoch, number, _ = key.split(b"/")[-3:]
    return int(epoch), int(number)


def id_bound(checkpoint_id: str) -> bytes:
    return _encode(checkpoint_id)[:ID_BYTES]


def items_prefix(prefix: str, namespace: tuple[str, ...]) -> bytes:
    """Return the key prefix of the LangGraph store items in `namespace` and its descendants."""
    return b"/".join([escape(prefix), b"item", *map(escape, namespace), b""])


def item_key(prefix: str, namespace: tuple[str, ...], key: str) -> bytes:
    return items_prefix(prefix, namespace) + b"!" + escape(key)


def shortened(whole: bytes) -> bytes:
    return whole[:KEPT_BYTES] + HASH_TAG + hashlib.sha256(whole).hexdigest().encode()


def item_pieces(key: bytes) -> bytes:
    """Return the key prefix of the value chunks of the large item stored at `key`."""
    return b"%b/piece/%b/" % (key.partition(b"/")[0], hashlib.sha256(key).hexdigest().encode())


def item_piece(key: bytes, name: str, index: int) -> bytes:
    return b"%b%b/%d" % (item_pieces(key), name.encode(), index)


def version_of_piece(piece: bytes) -> int:
    return int(piece.split(b"/")[-3])


def namespace_of_item(key: bytes) -> tuple[str, ...]:
    """Parse the namespace from an item's key, which must not have been shortened by hashing."""
    labels = key.split(b"/")[2:-1]
    return tuple(unquote_to_bytes(label).decode("utf-8", "surrogatepass") for label in labels)


def after_items_beside(key: bytes) -> bytes:
    """Return a scan cursor that skips the remaining items in the same namespace as `key`.

    Child namespaces are not skipped. Overlong keys are stored truncated and hashed, so their
    namespace is unknown. For such a key, the cursor is `key` itself and skips nothing.
    """
    return key if HASH_TAG in key else key.rpartition(b"/")[0] + b"/!\xff"


def check_prefix(prefix: str) -> str:
    if not isinstance(prefix, str) or not 0 < len(escape(prefix)) <= LONGEST_NAME:
        raise BadRequestError(f"prefix must be a string of 1 to {LONGEST_NAME} bytes: {prefix!r}")
    return prefix


def escape(name: str) -> bytes:
    return _escape_bytes(_encode(name))


def shorten(name: str) -> bytes:
    """Encode a name for use in a storage key. Long names are hashed, so this is irreversible."""
    escaped = escape(name)
    if len(escaped) <= LONGEST_NAME:
        return escaped
    return b"!" + hashlib.sha256(escaped).hexdigest().encode()


def _encode(name: str) -> bytes:
    return name.encode("utf-8", "surrogatepass")


def _escape_bytes(name: bytes) -> bytes:
    return name.replace(b"%", b"%25").replace(b"/", b"%2F").replace(b"!", b"%21")
