"""The copy of CLUSTER.json that each machine keeps beside its nodes, in case the file is lost.

A copy has every key of the file, but only the ids of the secrets, and this machine's share of each
(core/secret_shares.py). Shares are encrypted with Ray's token, so that disks alone never give a
secret. Whoever has that token can get the secret from Ray anyway.
"""

import fcntl
import json
import os
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from typing import Any

from dynamo_ray.core.secret_shares import masked, secret_id, share_of
from dynamo_ray.profiles.files import CONFIG_FILE, sync_folder, write_private
from dynamo_ray.ray_adapter import ray_internals

COPY_FILE = f".{CONFIG_FILE}.copy"
Content = dict[str, Any]
_NO_TOKEN = os.urandom(32)


@dataclass(slots=True)
class Copy:
    """A machine's copy of CLUSTER.json. A greater `version` means a later copy."""

    content: Content
    version: int = 0
    file_version: int = 0  # the last version that a CLUSTER.json in the same directory agreed with
    machine: str = ""
    shares: dict[str, str] = field(default_factory=dict, repr=False)  # in hex, by the secret's id
    retired: list[str] = field(default_factory=list)  # the ids of former secrets

    def learn(self, content: Content, version: int) -> None:
        if version > self.version:
            self.change(content)
            self.version = version
            self.shares = {i: one for i, one in self.shares.items() if i in content["secret_ids"]}

    def change(self, content: Content) -> None:
        known = {*self.retired, *self.content["secret_ids"]}
        self.content, self.retired = content, sorted(known.difference(content["secret_ids"]))

    def outdates(self, secret_ids: Sequence[str]) -> bool:
        """Return whether a file with these secrets is from before a change of the secret."""
        is_retired = any(one in self.retired for one in secret_ids)
        return is_retired or {*secret_ids} <= {*self.content["secret_ids"][1:]}

    def add_shares(self, secrets: Sequence[bytes], machine: str) -> None:
        # Under a second name, the disk would get a second share, and its snapshot has the first.
        self.machine = self.machine or machine
        self.shares |= self._masked(
            {secret_id(one): share_of(one, self.machine) for one in secrets}
        )

    def decrypted(self) -> Copy:
        return replace(self, shares=self._masked({i: int(s, 16) for i, s in self.shares.items()}))

    def _masked(self, shares: Mapping[str, int]) -> dict[str, str]:
        token = _ray_token()
        return {i: hex(masked(one, token, i, self.machine)) for i, one in shares.items()}


def _ray_token() -> bytes:
    """Return the key that encrypts shares, which is empty only if Ray has no token."""
    mode = os.environ.get("RAY_AUTH_MODE", "").lower()
    # Without the variable, it depends on Ray's release. If Ray cannot tell, assume a token.
    if mode == "disabled" or (mode != "token" and ray_internals.uses_token() is False):
        return b""
    token = os.environ.get("RAY_AUTH_TOKEN", "").strip().encode()
    path = os.environ.get("RAY_AUTH_TOKEN_PATH") or os.path.expanduser("~/.ray/auth_token")
    with suppress(OSError):
        token = token or Path(path).read_bytes().strip()
    # With Kubernetes's tokens, machines share none; a useless share is safer than a plain one.
    return token or _NO_TOKEN


def without_secrets(content: Mapping[str, Any], secrets: Sequence[bytes]) -> Content:
    """Return the content of a copy, given that of CLUSTER.json."""
    kept = {key: value for key, value in content.items() if key not in ("secrets", "deleting")}
    return dict(json.loads(json.dumps(kept)), secret_ids=[*map(secret_id, secrets)])


def read_copy(folder: Path) -> Copy | None:
    """Return the copy in a data directory, or None if it is missing or damaged."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        stored = json.loads((folder / COPY_FILE).read_text())
        if stored["checksum"] == _checksum(stored["copy"]):
            names = stored["copy"].keys() & {one.name for one in fields(Copy)}
            return Copy(**{name: stored["copy"][name] for name in names})
    return None


@contextmanager
def editing(folder: Path, default: Content) -> Iterator[Copy]:
    """Yield a data directory's copy, and save it durably if it has changed. Raises OSError.

    If the directory has no copy for the same cluster, a new one has the content `default`.
    """
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        with suppress(OSError):  # the file system does not support locks
            fcntl.flock(descriptor, fcntl.LOCK_EX)  # the nodes of a machine share the copy
        copy = read_copy(folder)
        before = copy and asdict(copy)
        if copy is None or copy.content["cluster_id"] != default["cluster_id"]:
            copy = Copy(default)
        yield copy
        if (after := asdict(copy)) != before:
            stored = {"checksum": _checksum(after), "copy": after}
            write_private(folder / COPY_FILE, json.dumps(stored, indent=1))
            sync_folder(folder)
    finally:
        os.close(descriptor)


def delete_copy(folder: Path, cluster_id: bytes) -> None:
    """Delete a data directory's copy, unless it is another cluster's."""
    copy = read_copy(folder)
    if copy is None or cluster_id.hex() == copy.content["cluster_id"]:
        with suppress(FileNotFoundError, NotADirectoryError):
            (folder / COPY_FILE).unlink()


def _checksum(values: Mapping[str, Any]) -> int:
    return zlib.crc32(json.dumps(values, sort_keys=True).encode())
