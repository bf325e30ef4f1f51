"""The kind numbers of administrative requests and their replies, whose fields are plain values.

    request                     purpose                           reply
    VIEW []                     get the whole view                VIEWED [rows, charter JSON]
    NEWS [rows]                 announce new entries of a view    HEARD []
    DIGESTS [digests]           compare views (gossip.py)         KNOWN [buckets, rows]
    STATUS []                   get a member's status             STATUSED [JSON]
    WHERE [key]                 locate a key                      LOCATED [JSON]
    SCAN [partition, after]     get a page of keys                SCANNED [keys, size, complete]
    COPY [partition, after]     get a page of keys and states     COPIED [keys, states, size,
    LIST [partition, after]     get a page of exact keys                  complete]
    REPAIR [partition or -1]    repair one partition or all now   REPAIRED [JSON]

REPAIR with a second field True also accepts the loss of votes, and needs the cluster's secret. LIST
returns summaries (marks.py) in place of states. A request to an owner may include an epoch.

A page with fewer than `size` keys is the last one. `complete` is false if the node may lack writes
that it acknowledged, or votes of its slot (rule proven-copies).

The kinds of the data path are in messages.py. Kind 0 belongs to the package `wire`.
"""

from __future__ import annotations

VIEW, VIEWED = 30, 31
STATUS, STATUSED = 32, 33
WHERE, LOCATED = 34, 35
SCAN, SCANNED = 36, 37
COPY, COPIED = 38, 39
REPAIR, REPAIRED = 42, 43
NEWS, HEARD = 44, 45
DIGESTS, KNOWN = 46, 47
LIST = 48
