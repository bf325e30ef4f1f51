"""The numeric message types of administrative requests and their replies."""

# Each message is shown with its fields:
#
#   request                     purpose                           reply
#   VIEW [digest?, changes?]    get the view, or news             VIEWED [entries, config JSON]
#   NEWS [entries]              announce new entries of a view    HEARD []
#   DIGESTS [digests]           compare views (gossip.py)         KNOWN [buckets, entries]
#   STATUS [part?]              get a member's status             STATUSED [JSON]
#   WHERE [key]                 locate a key                      LOCATED [JSON]
#   SCAN [partition, after]     get a page of keys                SCANNED [keys, size, complete]
#   COPY [partition, after]     get a page of keys and states     COPIED [keys, states, size,
#                                                                         complete]
#   LIST [partition, after]     get a page of exact keys          COPIED, with summaries as states
#   PEEK [partition, keys]      read exact keys without a vote    COPIED (core/exact/peeking.py)
#   HOLDINGS []                 ask which partitions to read      HELD [partitions]
#   REPAIR [partition or -1]    repair one partition or all now   REPAIRED [JSON]
#   BOOKMARKS [report]          check disks (disk_check.py)       BOOKMARKED [report]
#   MISSED [node, partitions]   report copies that a node missed  NOTED []
#   REKEY [key id, proof]       move a connection to a new key    REKEYED [proof?]
#   NAME [host, pid, ...]       name a client (activity.py)       none
#   ACTIVITY [ms]               sample a coordinator's calls      ACTIVE [s, slow calls, sums...]
#   USAGE [prefix, starts,      count a node's keys (usage.py)    USED [counted, lacking, sums...]
#          partitions, ms]
#   RELAY [member, ms, kind,    ask a member for its STATUS,      its reply, or UNANSWERED [state]
#          fields...]           USAGE or ACTIVITY
#
# A page starts after the key `after`, and is the last one if it has fewer than `size` keys.
# `complete` is False if the node may lack writes or votes that it acknowledged.
# A request to an owner may also include an epoch.
#
# REPAIR takes an optional second field. If it is True, exact keys are recovered even if that loses
# writes, and the sender must hold the cluster's secret.
#
# Further optional fields are:
#
# - VIEW: the digest from the last reply, at first b"", and True to get only changes. VIEWED then
#   adds the digest, or has no fields if that is unchanged. While the secret changes, VIEWED has a
#   fourth field: the ids of the valid client tokens, beginning with the one to use.
# - STATUS: "address" selects the name, role and address, and "summary" all but `heard` and
#   `connected`. "clock" selects the system clock, the settled time, the seconds until that counts
#   for removals, and the record of backups. After "clock", a member may add its own settled time in
#   seconds.
# - COPY: a prefix after the epoch, which is then None for a stand-in. A client that omits even an
#   empty prefix counts as a backup.
# - USAGE: the partitions to count even if they are behind. USED has the partitions that were
#   counted, those without a whole copy, two tallies, and the partitions that are behind.
#
# The report in BOOKMARKS has the sender's id, its bookmark, the receiver's seen bookmark, all
# required bookmarks, the partitions that it vouches for, and those that are behind.
# A node passes on a MISSED about another node. UNANSWERED says "down" or "silent".
VIEW, VIEWED = 30, 31
STATUS, STATUSED = 32, 33
# The optional field of STATUS, which selects a part of the status.
STATUS_ADDRESS, STATUS_SUMMARY, STATUS_CLOCK = "address", "summary", "clock"
WHERE, LOCATED = 34, 35
SCAN, SCANNED = 36, 37
COPY, COPIED = 38, 39
REPAIR, REPAIRED = 42, 43
NEWS, HEARD = 44, 45
DIGESTS, KNOWN = 46, 47
LIST = 48
BOOKMARKS, BOOKMARKED = 56, 57
MISSED, NOTED = 104, 105
REKEY, REKEYED = 106, 107
PEEK = 112
HOLDINGS, HELD = 114, 115
RELAY, UNANSWERED = 116, 117
ACTIVITY, ACTIVE = 118, 119
USAGE, USED = 120, 121
NAME = 122
