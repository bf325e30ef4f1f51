"""A member's limit on open files, which its connections share with its logs and snapshots."""

import resource
from contextlib import suppress

WANTED = 65_536, 10_240  # macOS may refuse more than the latter, whatever the hard limit
RESERVED = 64  # for the member's files, and for its own connections to other members
AT_LIMIT = "connections were refused at the limit on open files"


def raise_limit() -> None:
    """Raise this process's soft limit on open files, as far as needed and allowed."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in WANTED:
        allowed = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
        with suppress(OSError, ValueError):
            if soft != resource.RLIM_INFINITY and soft < allowed:
                resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
            return


def shortage(descriptor: int) -> str:
    """Return why a connection with this new file descriptor must be refused, or ""."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    # A new descriptor is the lowest free one, so all below it are in use.
    if limit == resource.RLIM_INFINITY or descriptor < limit - min(RESERVED, limit // 8):
        return ""
    return (
        f"{AT_LIMIT}, which is {limit}; raise the hard limit (`ulimit -Hn`) where Ray is started,"
        " or add coordinators"
    )
