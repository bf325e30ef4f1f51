"""Tells an outage of an object store from a refusal, and keeps secrets out of both errors."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import TypeVar

import pyarrow as pa

from dynamo_ray.storage.errors import OutageError, StorageError
from dynamo_ray.uris import masked_in

ADVICE = "check the connection to the backup location and your permissions there"
# Answers that waiting does not change -> advice. pyarrow tells them apart only in its text.
REFUSALS = {
    "NO_SUCH_BUCKET|Bucket '.*' not found": "create the bucket, or correct its name",
    "ACCESS_DENIED|ACCESS_KEY|SIGNATURE|ExpiredToken|InvalidToken|PERMISSION_DENIED"
    "|UNAUTHENTICATED|HTTP status 40[13]": "check the credentials and your permissions there",
    "HTTP status (301|400)": "check the region, the endpoint and the credentials",
}

T = TypeVar("T")


def attempt(
    request: Callable[[], T],
    what: str,
    uri: str,
    refusal: Callable[[str, str], StorageError],
    has_outages: bool,
) -> T:
    """Return the result of `request`, which does `what` at `uri`.

    Raises `refusal(reason, advice)` if waiting cannot help, and OutageError if it may.
    """
    try:
        return request()
    except (pa.ArrowException, OSError) as error:
        text, may_pass = str(error), has_outages and isinstance(error, OSError)
    # Raised outside the handler, because a chained error of pyarrow may quote a secret.
    reason = masked_in(text, uri)
    advice = next((one for sign, one in REFUSALS.items() if re.search(sign, text)), "")
    if advice or not may_pass:
        raise refusal(reason, advice or ADVICE)
    raise OutageError(f"cannot {what} ({reason})")
