"""The binary header layouts of network frames and log frames, shared by Python and C code."""

from struct import Struct

WIRE_VERSION = 1
WIRE_HEADER = Struct(">III")
# Magic, version and flags as one integer, so that a single comparison checks all three.
WIRE_PREFIX = int.from_bytes(b"DR" + bytes((WIRE_VERSION, 0)), "big")

LOG_MAGIC = b"\xd7DR\x1e"
LOG_HEADER = Struct(">4sHQQQIIII")  # followed by its own CRC
# Log frame kinds. CLOSED marks a clean shutdown. DELTAS is a BATCH with some delta records.
BATCH, CLOSED, DELTAS = LOG_KINDS = 0, 1, 2

PING = 0  # the only message kind that wire/ handles: [call, 0, sender's time in ms]
