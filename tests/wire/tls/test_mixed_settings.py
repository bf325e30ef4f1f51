"""Tests that members can reach each other while they temporarily use different TLS settings."""

from pathlib import Path
from typing import Any

import pytest
import trustme

from dynamo_ray.wire.handshake import EncryptionInfo
from dynamo_ray.wire.keys import peer_credentials
from dynamo_ray.wire.tls.encryption import known_encryption, remember
from tests.wire.conftest import SECRET as KEY
from tests.wire.tls.conftest import write
from tests.wire.tls.ways import speaking

PEER_S = peer_credentials(KEY)


@pytest.mark.extended
@pytest.mark.parametrize("trusts_both", [False, True])
def test_members_can_connect_while_the_certificate_authority_is_being_replaced(
    on_net: Any, tmp_path: Path, trusts_both: bool
) -> None:
    """Connecting works even if only one side's CA file includes the other side's CA."""
    old, new = trustme.CA(), trustme.CA()
    before, after = write(tmp_path / "before", old), write(tmp_path / "after", new)
    if trusts_both:
        with (before / "ca.crt").open("ab") as file:
            file.write(new.cert_pem.bytes())

    @on_net
    async def _(net: Any) -> None:
        listeners = {one: await net.listen(options=speaking(str(one))) for one in (before, after)}
        for known, other in ((before, after), (after, before)):
            remember(PEER_S, EncryptionInfo(str(known)))
            assert (await net.connect(listeners[other])).connected
            assert known_encryption(PEER_S) == EncryptionInfo(
                str(other), (other / "ca.crt").read_bytes()
            )
