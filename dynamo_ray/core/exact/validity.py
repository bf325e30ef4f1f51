"""Checks that Paxos state received from other nodes is well-formed, before a node stores it."""

import struct
from collections.abc import Iterable, Sequence

from dynamo_ray.core.exact.ballots import (
    ACCEPTOR_ID_BYTES,
    BALLOT_TAIL_BYTES,
)
from dynamo_ray.core.exact.content import ENTRY, HAS_VALUE, HEAD, NO_MARGIN, OUTLINE
from dynamo_ray.core.exact.metadata import SLOT, Watermark, decode_meta
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.paxos import (
    Accept,
    Accepted,
    Ballots,
    ListBallots,
    SetCutoff,
    Vote,
    Voted,
)
from dynamo_ray.core.messages.unions import AcceptorRequest, PeerResult

CORRUPT = Refused(
    Code.BAD_REQUEST,
    "the data of an exact key is corrupt and was not stored; check the sending node's files with"
    " `dynamo-ray data verify`",
)
_VALUE_FLAGS = HAS_VALUE, HAS_VALUE | NO_MARGIN
_WATERMARK_HEAD_BYTES = len(Watermark(version=1).to_bytes())  # the part before the promised ballot


def is_valid_request(request: AcceptorRequest) -> bool:
    """Return whether a Paxos request's values, ballots and compaction watermark are well-formed."""
    if isinstance(request, Accept):
        return _is_valid_accept(request)
    if isinstance(request, Vote):
        has_contents = all(one is None or _is_valid_content(one) for one in request.contents)
        return has_contents and all(
            map(_is_valid_ballot, request.following, request.acceptor_ids, strict=False)
        )
    if isinstance(request, SetCutoff):
        return _is_valid_watermark(request.watermark, request.acceptor_ids)
    return True


def is_valid_reply(request: AcceptorRequest, reply: PeerResult) -> bool:
    """Return whether an acceptor's reply is well-formed, so that no corrupt data is stored."""
    if isinstance(reply, Accepted):
        is_empty = not (reply.refused or reply.promised)
        return is_empty or (isinstance(request, Accept) and _fits_accept(reply, request))
    if isinstance(reply, Voted):
        return isinstance(request, Vote) and _is_valid_voted(reply, request.acceptor_ids)
    if isinstance(reply, Ballots):
        return isinstance(request, ListBallots) and _is_valid_listing(reply, request.acceptor_ids)
    return True


def is_valid_page(registers: Iterable[bytes | None], meta: bytes) -> bool:
    """Return whether received Paxos registers and partition metadata are well-formed or absent."""
    try:
        is_intact = all(one is None or _is_valid_register(one) for one in registers)
        return is_intact and (not meta or _is_valid_meta(meta))
    except struct.error, IndexError:
        return False


def _is_valid_accept(request: Accept) -> bool:
    columns = request.keys, request.partitions, request.ballots, request.contents, request.bases
    return (
        len({*map(len, columns)}) == 1
        and all(key and isinstance(key, bytes) for key in request.keys)
        and all(map(_is_valid_content, request.contents))
        and len(request.following) == BALLOT_TAIL_BYTES
        and all(ballot[-BALLOT_TAIL_BYTES:] < request.following for ballot in request.ballots)
    )


def _fits_accept(reply: Accepted, request: Accept) -> bool:
    return (
        len(reply.refused) == len(reply.acceptor_ids) == len(reply.promised)
        and all(at in range(len(request.keys)) for at in reply.refused)
        and all(map(_is_valid_ballot, reply.promised, reply.acceptor_ids, strict=False))
    )


def _is_valid_voted(reply: Voted, ids: Sequence[bytes]) -> bool:
    columns = reply.done, reply.acceptor_ids, reply.promised, reply.accepted, reply.contents
    if {*map(len, (*columns, reply.ages_ms, reply.watermarks))} != {len(ids)}:
        return False
    rows = zip(reply.accepted, reply.contents, strict=True)
    return (
        all(one is None or _fits(accepted, one) for accepted, one in rows)
        and all(map(_is_valid_ballot, reply.promised, ids, strict=False))
        and all(map(_is_valid_ballot, reply.accepted, ids, strict=False))
        and all(map(_is_valid_watermark, reply.watermarks, ids, strict=False))
    )


def _is_valid_listing(page: Ballots, ids: bytes) -> bool:
    # The next page starts after this one's last key, so only the last page may be empty.
    if len(page.keys) != len(page.ballots) or not (page.keys or page.last):
        return False
    has_ballots = all(_is_valid_ballot(one, ids) for one in page.ballots)
    return has_ballots and _is_valid_watermark(page.watermark, ids)


def _is_valid_content(data: bytes, start: int = 0) -> bool:
    size = len(data) - start - HEAD.size
    if size < 0:
        return False
    flags, _, _, count = OUTLINE.unpack_from(data, start)
    size -= count * ENTRY.size
    return size >= 0 and flags in _VALUE_FLAGS if flags else size == 0


def _is_valid_register(register: bytes) -> bool:
    start = 4 + (register[0] << 8) + register[1]  # of the accepted ballot
    length = (register[start - 2] << 8) + register[start - 1]
    return _is_valid_content(register, start + length) if length else len(register) == start


def _fits(accepted: bytes, content: bytes) -> bool:
    return _is_valid_content(content) if accepted else not content


def _is_valid_ballot(ballot: bytes, ids: bytes) -> bool:
    return not ballot or len(ballot) == len(ids) + BALLOT_TAIL_BYTES


def _is_valid_watermark(watermark: bytes, ids: bytes) -> bool:
    if not watermark:
        return True
    promised = watermark[_WATERMARK_HEAD_BYTES:]
    return len(watermark) >= _WATERMARK_HEAD_BYTES and _is_valid_ballot(promised, ids)


def _is_valid_meta(encoded: bytes) -> bool:
    meta = decode_meta(encoded)
    has_acceptor_ids = bool(meta.acceptor_ids) and not len(meta.acceptor_ids) % ACCEPTOR_ID_BYTES
    if not _is_valid_ballot(meta.cutoff, meta.acceptor_ids):
        return False
    has_voting_as = len(meta.voting_as) in (0, SLOT.size + ACCEPTOR_ID_BYTES)
    return has_acceptor_ids and has_voting_as and meta.to_bytes() == encoded
