"""Sets up TLS for the benchmarks that measure an encrypted cluster."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.harness.workloads import Missing
from dynamo_ray.wire.tls.encryption import HAS_TLS_PSK, SECRET

HOST = "127.0.0.1"


@contextmanager
def encryption() -> Iterator[str]:
    """Yield the value to pass as `dynamo_ray.start(encrypt=...)`.

    This selects TLS with the cluster's secret if this Python supports it. Otherwise it is a
    directory of temporary certificates, and Missing is raised if `trustme` is not installed.
    """
    if HAS_TLS_PSK:
        yield SECRET
        return
    try:
        import trustme
    except ImportError as error:
        raise Missing("pip install trustme") from error
    authority = trustme.CA()
    certificate = authority.issue_cert(HOST)
    with tempfile.TemporaryDirectory(prefix="drb") as folder:
        for name, content in (
            ("tls.crt", certificate.cert_chain_pems[0]),
            ("tls.key", certificate.private_key_pem),
            ("ca.crt", authority.cert_pem),
        ):
            (Path(folder) / name).write_bytes(content.bytes())
        yield folder
