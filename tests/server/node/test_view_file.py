"""Tests that a node reads back its VIEW file, and ignores a damaged or oversized one."""

import os
from pathlib import Path

import msgpack
import pytest

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import NODE_ROLE, MemberRecord, View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.settings import Settings
from dynamo_ray.server.node.recovery_progress import RecoveryProgress
from dynamo_ray.server.node.storage import NodeStorage, open_storage
from dynamo_ray.storage.checksummed import add_checksum

MEMBER = Member(b"N" * 8, "n1")
CONFIG = ClusterConfig(b"C" * 16, "carts", Settings(n=1, r=1, w=1, partitions=8), (MEMBER,))
VIEW = View().with_records(
    [MemberRecord(b"i" * 14, 0, b"N" * 8, NODE_ROLE, "n1", "127.0.0.1", 7400)]
)


@pytest.fixture
def storage(tmp_path: Path) -> NodeStorage:
    storage = open_storage(CONFIG, MEMBER, str(tmp_path), True, RecoveryProgress("n1"))
    storage.persist_view(VIEW)
    return storage


def test_saved_membership_view_is_read_back_unchanged(storage: NodeStorage) -> None:
    assert storage.recover_view(View()) == VIEW
    storage.close()


def test_view_file_with_any_changed_byte_is_ignored(storage: NodeStorage, tmp_path: Path) -> None:
    """A flipped bit could raise a member's incarnation and so hide its later records."""
    content = (tmp_path / "VIEW").read_bytes()
    for at in range(len(content)):
        for changed in (
            content[:at],
            content[:at] + bytes([content[at] ^ (1 << at % 8)]) + content[at + 1 :],
        ):
            (tmp_path / "VIEW").write_bytes(changed)
            assert storage.recover_view(View()) == View(), at
    storage.close()


@pytest.mark.parametrize(
    "rows",
    [
        None,
        7,
        {},
        [[]],
        [["a"] * 6],
        [[b"i", b"m", "node", "n1", "h", -1]],
        [[b"", b"", [], "", "", 1]],
    ],
)
def test_invalid_view_is_ignored_even_if_its_checksum_matches(
    storage: NodeStorage, tmp_path: Path, rows: object
) -> None:
    (tmp_path / "VIEW").write_bytes(add_checksum(msgpack.packb(rows)))
    assert storage.recover_view(View()) == View()
    deep = b"\x91" * 100_000 + b"\xc0"
    (tmp_path / "VIEW").write_bytes(add_checksum(deep))
    assert storage.recover_view(View()) == View()
    storage.close()


@pytest.mark.extended
def test_oversized_view_file_is_not_read(storage: NodeStorage, tmp_path: Path) -> None:
    os.truncate(tmp_path / "VIEW", 1 << 40)
    assert storage.recover_view(View()) == View()
    storage.close()
