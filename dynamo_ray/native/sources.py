"""Generates the C header formats.h from Python definitions, and checksums all C sources.

The checksum reveals an outdated C extension, as after a `git pull` without a rebuild. This module
must need only the standard library, because the build runs it without the package's dependencies.
"""

import re
import zlib
from pathlib import Path
from struct import Struct, calcsize

from dynamo_ray.core import frame_layouts as frames
from dynamo_ray.core import lateness, pace
from dynamo_ray.core.client import attempts, call, coordinators
from dynamo_ray.core.coordination.concurrency_limit import KEY_COST
from dynamo_ray.core.exact import ballots, bulk_rules, content, due_index, gc_rules, version_floors
from dynamo_ray.core.membership import detector
from dynamo_ray.core.membership.cluster_time import TOLERANCE_S
from dynamo_ray.core.messages import exact, messages, paxos, read_replies
from dynamo_ray.core.replica import fast_path, merkle, unpersisted
from dynamo_ray.core.versions import (
    clock,
    columns,
    context,
    dates,
    deltas,
    digests,
    duplicate_puts,
    expiry,
    mint,
    self_contained,
    tickets,
    version,
)


def formats_header() -> str:
    """Return the text of formats.h: the message kinds, enum values and layouts that C code uses."""
    log_fields = "_ KIND SEGMENT OFFSET POSITION LENGTH CRC PARTITIONS LIST_CRC"
    numbers = {
        **_offsets(frames.WIRE_HEADER, "FRAME_{}_AT", "_ LENGTH CRC"),
        "FRAME_HEAD": frames.WIRE_HEADER.size,
        "PING": frames.PING,
        "PASSIVE_INTERVALS": detector.PASSIVE_INTERVALS,
        "MAX_SKIPPED_PINGS": detector.MAX_SKIPPED_PINGS,
        "CONGESTED_S": lateness.CONGESTED_S,
        "FRAME_PREFIX": frames.WIRE_PREFIX,
        **_offsets(frames.LOG_HEADER, "LOG_{}_AT", log_fields),
        "LOG_HEAD_CRC_AT": frames.LOG_HEADER.size,
        "LOG_MAGIC": int.from_bytes(frames.LOG_MAGIC, "big"),
        "LOG_BATCH": frames.BATCH,
        "LOG_DELTAS": frames.DELTAS,
        **_kinds(messages, "Mint Merge Fetch Minted Merged Fetched"),
        **_kinds(messages, "ClientPut ClientGet ClientClocks PutDone GetDone"),
        **_kinds(exact, "FetchExact FetchedExact ClientExact ExactDone Operate"),
        **version.Kind.__members__,
        **{f"SHAPE_{shape.name}": shape for shape in columns.Shape},
        **fast_path.Serving.__members__,
        **{f"EXACT_{kind.name}": kind for kind in exact.Kind},
        **{f"OUTCOME_{outcome.name}": outcome for outcome in exact.Outcome},
        "EXACT_MAX_DIGITS": exact.MAX_DIGITS,
        "KEEP_TTL": expiry.KEEP_TTL,
        "STATE_FORMAT": version.FORMAT,
        "DELTA_RECORD": deltas.DELTA[0],
        "DIGEST_FORMAT": digests.DIGEST[0],
        **_offsets(version.HEAD, "{}_AT", "_ WRITERS EXTRA_DOTS VERSIONS"),
        **_offsets(version.VERSION, "{}_IN_VERSION", "_ COUNTER KIND WALL EXPIRY PUT_ID LENGTH"),
        # WRITER_AT to PAYLOAD_AT, which hold only for simple states.
        **{name: at for name, at in vars(version).items() if name.endswith("_AT")},
        "CLOCK_AT": version.HEAD.size,
        "WRITER_SIZE": version.WRITER.size,
        "EXTRA_DOT_SIZE": version.BEYOND.size,
        "VERSION_SIZE": version.VERSION.size,
        "VALUE_HASH_SIZE": version.HASH_BYTES,
        "NODE_ID_SIZE": clock.NODE_BYTES,
        "PREFIX_SIZE": clock.NODE_BYTES + clock.INCARNATION_BYTES,
        "WRITER_ID_SIZE": clock.WRITER_BYTES,
        "PUT_ID_SIZE": mint.PUT_ID_BYTES,
        "MAC_SIZE": context.MAC_BYTES,
        "TOKEN_HEAD_SIZE": context.CLOCK_AT,
        **_offsets(content.HEAD, "{}_AT", "_ VERSION TTL SINCE FORGOTTEN COUNT"),
        "SINCE_SIZE": content.ID_BYTES,
        "CONTENT_HEAD": content.HEAD.size,
        "CONTENT_ENTRY": content.ENTRY.size,
        **_offsets(read_replies.HEAD, "READ_REPLY_{}_AT", "_ VERSION TTL LENGTH"),
        "READ_REPLY_HEAD": read_replies.HEAD.size,
        "READ_REPLY_MAX_VALUE": read_replies.MAX_VALUE_BYTES,
        "TTL_MAX_MS": expiry.TTL_MAX_MS,
        "MAX_ENCODED_TTL": expiry.MAX_ENCODED_TTL,
        "MAX_IDLE_MARKS": duplicate_puts.MAX_IDLE_MARKS,
        "MAX_EXTRA_DOTS": mint.MAX_EXTRA_DOTS,
        "ISSUER_SIZE": tickets.ISSUER_BYTES,
        "SELF_CONTAINED": self_contained.SELF_CONTAINED,
        "MARKED_MS": self_contained.MARKED_MS,
        "SKEW_MS": dates.SKEW_MS,
        "TOLERANCE_MS": TOLERANCE_S * 1000,
        "COMBINE_BYTES": unpersisted.COMBINE_BYTES,
        "BUCKETS": merkle.BUCKETS,
        "KEY_COST": KEY_COST,
        "MIN_PATIENCE_S": attempts.MIN_PATIENCE_S,
        "MAX_PATIENCE_S": attempts.MAX_PATIENCE_S,
        "MIN_TIMEOUT_S": call.MIN_TIMEOUT_S,
        "PING_SHARE": coordinators.SHARE,
        "MAX_HEDGED_KEYS": lateness.MAX_KEYS,
        "OVERDUE_S": lateness.OVERDUE_S,
        "DROP_SHARE": lateness.DROP_SHARE,
        "FEW_KEYS": lateness.FEW_KEYS,
        "SLICE_KEYS": pace.SLICE_KEYS,
        "SLICING_MS": pace.SLICING_MS,
        "PASSING_KEYS": pace.PASSING_KEYS,
        "LOAD_S_PER_KEY": lateness.LOAD_S_PER_KEY,
        "LATE_S_PER_BYTE": lateness.LATE_S_PER_BYTE,
        **_for_exact_writes(),
    }
    return "".join(f"#define {name} {number + 0}\n" for name, number in numbers.items())


def _for_exact_writes() -> dict[str, float]:
    return {
        **_kinds(paxos, "Accept Accepted"),
        "OPERATE_FIELDS": len(exact.Operate.__match_args__),
        "OPERATE_PARTITIONS": exact.Operate.__match_args__.index("partitions"),
        "ACCEPT_FIELDS": len(paxos.Accept.__match_args__),
        "ACCEPT_PARTITIONS": paxos.Accept.__match_args__.index("partitions"),
        "ACCEPTED_FIELDS": len(paxos.Accepted.__match_args__),
        **_offsets(content.ENTRY, "ENTRY_{}_AT", "_ BEFORE OUTCOME VERSION SUM"),
        "CONTENT_HAS_VALUE": content.HAS_VALUE,
        "CONTENT_NO_MARGIN": content.NO_MARGIN,
        "ID_CLIENT_AT": content.CLIENT.start,
        "ID_CLIENT_SIZE": content.CLIENT.stop - content.CLIENT.start,
        "ID_RETENTION_MS": content.ID_RETENTION_MS,
        "MAX_AHEAD_MS": content.MAX_AHEAD_MS,
        "VERSION_GAP": version_floors.VERSION_GAP,
        "TIMED_VERSIONS": version_floors.TIMED_VERSIONS,
        "FLOOR_STEP": version_floors.FLOOR_STEP,
        "MAX_DRIFT": content.MAX_DRIFT,
        "IF_PRESENT": exact.IF_PRESENT,
        "IF_INTEGER": exact.IF_INTEGER,
        "IF_ABSENT_SINCE_0": exact.if_absent_since(0),
        "BALLOT_TAIL_SIZE": ballots.BALLOT_TAIL_BYTES,
        "SHORT_CONTENT_SIZE": gc_rules.SHORT_CONTENT_BYTES,
        "BUCKET_MS": due_index.BUCKET_MS,
        "NEAR_MS": due_index.NEAR_MS,
        "MAX_BULK_IDS": bulk_rules.MAX_BULK_IDS,
    }


def _kinds(module: object, classes: str) -> dict[str, int]:
    """Return {C constant name: message type number} for the space-separated class names."""
    return {
        re.sub(r"\B(?=[A-Z])", "_", name).upper(): getattr(module, name).KIND
        for name in classes.split()
    }


def _offsets(layout: Struct, pattern: str, names: str) -> dict[str, int]:
    """Return {C constant name: byte offset} for a struct's fields, except those named `_`."""
    fields = zip(names.split(), re.finditer(r"\d*[A-Za-z]", layout.format), strict=True)
    return {
        pattern.format(name): calcsize(layout.format[: field.start()])
        for name, field in fields
        if name != "_"
    }


def checksum_of(folder: Path) -> int:
    """Return the checksum of formats.h and the C sources in `folder`, or 0 if it has no sources."""
    files = sorted(folder.rglob("[!.]*.[ch]"))  # not macOS's ._x.c or Emacs's .#x.c
    checksum = zlib.crc32(formats_header().encode()) if files else 0
    for file in files:
        checksum = zlib.crc32(file.read_bytes(), checksum)
    return checksum & 0x7FFF_FFFF  # 31 bits, which fit into the integers of any C compiler


def print_header() -> None:
    """Print the generated C header formats.h, with the sources' checksum, for the build scripts."""
    print(f"{formats_header()}#define SOURCES {checksum_of(Path(__file__).parent)}")
