"""Paginated listing of the exact (linearizable) keys that a node holds, in key order.

For each key, a page has the accepted ballot, the version number and the size of the value. A page
is flagged incomplete if the node is a recovering acceptor, and so may be missing keys.
"""

# Every acknowledged write has reached a majority of the owners, so complete pages from any majority
# include every acknowledged key. A page is sent only after the registers that it describes are
# fsynced (rule fsynced-votes).

from collections.abc import Sequence

from dynamo_ray.core.exact.ballots import ACCEPTOR_ID_BYTES
from dynamo_ray.core.exact.content import ENTRY, HEAD, OUTLINE, has_no_margin, is_over
from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.core.exact.owner import ExactOwner
from dynamo_ray.core.exact.peeking import peek
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.effects import Reply, ReplyTo
from dynamo_ray.core.messages.repair import Copied, Copy
from dynamo_ray.core.messages.summaries import EXPIRED, PROBABLY_EXPIRED, KeySummary, summary_from
from dynamo_ray.core.messages.summaries import HEAD as SUMMARY_HEAD
from dynamo_ray.core.replica.blocks import BLOCK_BYTES

PAGE_KEYS = 1000


def page(owner: ExactOwner, to: ReplyTo, request: Copy) -> list[Reply]:
    registers, held = owner.registers, owner.registers.maps[request.partition]
    keys = registers.keys_after(request.partition, request.after, PAGE_KEYS)
    summaries = [_outline_of(held[key])[0] for key in keys]
    is_complete = has_all_votes(owner, request.partition)
    return registers.reply_after_all(to, Copied(keys, summaries, PAGE_KEYS, is_complete))


def peeked_page(
    owner: ExactOwner, to: ReplyTo, partition: int, keys: Sequence[bytes], now_ms: int
) -> list[Reply]:
    """Answer a PEEK for as many of the leading `keys` as fit into a page."""
    answers, size = list[bytes](), 0
    is_complete = has_all_votes(owner, partition)
    for key in keys[:PAGE_KEYS] if is_complete else ():
        size += len(answer := peek(owner.acceptor, partition, key, now_ms))
        if answers and size > BLOCK_BYTES:
            break
        answers.append(answer)
    copied = Copied(keys[: len(answers)], answers, len(answers), is_complete)
    return owner.registers.reply(to, copied, [(partition, key) for key in (META_KEY, *copied.keys)])


def has_all_votes(owner: ExactOwner, partition: int) -> bool:
    slot, meta = owner.acceptor.slot_of(partition), owner.acceptor.meta(partition)
    return slot is not None and meta.holds(
        *slot, slot[0] % (len(meta.acceptor_ids) // ACCEPTOR_ID_BYTES)
    )


def live_summary_of(owner: ExactOwner, key: bytes, register: bytes, now_ms: int) -> bytes:
    """Encode a Paxos register's ballot, version and size. An expired value counts as absent."""
    summary, ttl_ms, start = _outline_of(register)
    if ttl_ms:
        head = register[start : start + HEAD.size]  # without the value, which can be large
        partition = partition_of(key, len(owner.registers.maps))
        age_ms = owner.acceptor.age_ms(partition, key, head, now_ms)
        if age_ms >= ttl_ms and is_over(ttl_ms, has_no_margin(head), age_ms):
            size = PROBABLY_EXPIRED if owner.acceptor.is_estimated((partition, key)) else EXPIRED
            return KeySummary(summary_from(summary).ballot, 0, size).to_bytes()
    return summary


def left_ms_of(owner: ExactOwner, key: bytes, register: bytes, now_ms: int) -> int:
    """Return the rest of a register's TTL, which is at least 1, or 0 if it has none."""
    _, ttl_ms, start = _outline_of(register)
    if not ttl_ms:
        return 0
    head, partition = (
        register[start : start + HEAD.size],
        partition_of(key, len(owner.registers.maps)),
    )
    return max(1, ttl_ms - owner.acceptor.age_ms(partition, key, head, now_ms))


def _outline_of(register: bytes) -> tuple[bytes, int, int]:
    """Return a register's encoded summary, its TTL in ms, and the offset of its content."""
    middle = 4 + (register[0] << 8) + register[1]
    start = middle + (register[middle - 2] << 8) + register[middle - 1]
    if start < len(register) and register[start]:  # it has a value
        _, version, ttl_ms, count = OUTLINE.unpack_from(register, start)
        size = len(register) - start - HEAD.size - count * ENTRY.size
    else:
        version = ttl_ms = size = 0
    return SUMMARY_HEAD.pack(version, size) + register[middle:start], ttl_ms, start
