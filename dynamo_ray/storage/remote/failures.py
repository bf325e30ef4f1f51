"""Tells an outage of an object store from a refusal, and keeps secrets out of both errors."""

import re
from collections.abc import Callable

import pyarrow as pa

from dynamo_ray.storage.errors import OutageError, StorageError
from dynamo_ray.storage.remote.transfers import CANNOT_REPLACE
from dynamo_ray.uris import masked_in

ADVICE = "check the connection to the backup location and your permissions there"
STATUS = r"(HTTP status|Azure Error: \S+) "
# How S3, GCS and Azure report an upload that was cut or changed on the way. Its status is 400, but
# another attempt may succeed.
DAMAGED_UPLOAD = re.compile(
    r"ExceptionName: (IncompleteBody|(Bad|Invalid)Digest|XAmzContent\w+Mismatch|InvalidPart)\b"
    r"|match calculated (CRC32C|MD5)|according to the Content-Range header"
    r"|\[(Md5|Crc64)Mismatch\]"
)
# Answers that waiting does not change -> advice. pyarrow tells them apart only in its text.
REFUSALS = {
    "AWS Error NO_SUCH_BUCKET|Bucket '.*' not found|ContainerNotFound"
    r"|Status\(NOT_FOUND.*(Create|Start)ResumableUpload": "create the bucket, or correct its name",
    "AWS Error REQUEST_(TIME_TOO_SKEWED|EXPIRED)": "correct this machine's clock",
    # pyarrow shows most of S3's own errors by numbers from 129, which differ between its releases.
    r"AWS Error (INVALID_OBJECT_STATE|\[code 1(29|[3-9]\d)\])|\[Blob(Archived|BeingRehydrated)\]": (
        "if the backup is in an archive tier, retrieve it first; else check the bucket's settings"
    ),
    CANNOT_REPLACE: "allow deleting objects too, which GCS requires for replacing a damaged upload",
    r"AWS Error \w*(ACCESS_DENIED|ACCESS_KEY|SIGNATURE|TOKEN|UNRECOGNIZED_CLIENT)|ExpiredToken"
    rf"|InvalidToken|Status\((PERMISSION_DENIED|UNAUTHENTICATED)|{STATUS}40[13]"
    "|Failed to get token": "check the credentials and your permissions there",
    f"{STATUS}(301|400)": "check the region, the endpoint and the credentials",
    # Not 404, which a gateway without its server sends too, nor S3's 409 for concurrent requests.
    rf"{STATUS}(40[2567]|41\d|451|501|507)|Azure Error: \S+ 409|Status\(FAILED_PRECONDITION"
    "|AWS Error (INVALID_|MISSING_|VALIDATION)": "check the bucket's settings and its free space",
}


def attempt[T](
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
    reason, advice = " ".join(masked_in(text, uri).split()), advice_for(text)
    if (advice or not may_pass) and not DAMAGED_UPLOAD.search(text):
        raise refusal(reason, advice or ADVICE)
    raise OutageError(f"cannot {what} ({reason})")


def advice_for(error: str) -> str:
    """Return what to do about a store's refusal, or "" if the text `error` shows none."""
    return next((one for sign, one in REFUSALS.items() if re.search(sign, error, re.DOTALL)), "")
