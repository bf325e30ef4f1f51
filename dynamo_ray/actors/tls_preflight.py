"""Checks, before an upgrade stops any member, that a machine can use an encryption mode.

The check runs in a new process (release_check.py), so it sees the files and the Python that a
restarted member will see. Each machine's certificate must come from a CA that all others trust.
"""

import json
import sys
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from tempfile import NamedTemporaryFile

from dynamo_ray.wire.errors import CertificateError
from dynamo_ray.wire.tls.certificates import cert_paths, load
from dynamo_ray.wire.tls.encryption import SECRET, check_method


def tried(encrypt: str, host: str, others: Mapping[str, str]) -> dict[str, str]:
    """Test whether a member that listens at `host` can use the encryption mode `encrypt`.

    `others` maps the other machines to their CA certificates. Returns a dict with `problem`, an
    error message or "", and `authority`, this machine's CA certificate.
    """
    try:
        check_method(encrypt, host)
        if encrypt == SECRET:
            return {"problem": "", "authority": ""}
        where = cert_paths(encrypt)
        distrusting = [name for name, one in others.items() if not _is_signed_by(encrypt, one)]
        authority = Path(where.authority).read_text("ascii", "ignore")
    except (CertificateError, OSError) as error:
        return {"problem": str(error), "authority": ""}
    problem = (
        f"the certificate in {where.certificate} is not signed by the authority in"
        f" {where.authority} on {', '.join(distrusting)}"
    )
    return {"problem": problem if distrusting else "", "authority": authority}


def _is_signed_by(encrypt: str, authority: str) -> bool:
    with NamedTemporaryFile("w", encoding="ascii") as file:
        file.write(authority)
        file.flush()
        try:
            load(replace(cert_paths(encrypt), authority=file.name))
        except CertificateError:
            return False
    return True


def answer() -> None:
    print(json.dumps(tried(**json.load(sys.stdin))))
