"""Shares of a secret, of which any two give the secret, while one alone reveals nothing.

This is Shamir's scheme: a share is a point on a line that has the secret at x = 0. The slope is a
hash of the secret, so each machine computes its share alone, and gets the same one every time.
"""

from collections.abc import Mapping
from hashlib import sha256, shake_256
from itertools import combinations

PRIME = 2**521 - 1


def secret_id(secret: bytes) -> str:
    """Return a name for a random secret, from which neither it nor a token can be derived."""
    return sha256(b"dynamo_ray: id of a secret" + secret).hexdigest()[:32]


def share_of(secret: bytes, machine: str) -> int:
    slope = int.from_bytes(shake_256(b"dynamo_ray: slope of shares" + secret).digest(96))
    return (int.from_bytes(b"\1" + secret) + slope * _x(machine)) % PRIME  # 1 keeps leading zeros


def masked(share: int, token: bytes, wanted_id: str, machine: str) -> int:
    """Encrypt a share with Ray's token, or decrypt it. Without a token, return it unchanged."""
    text = b"\0".join([b"dynamo_ray: mask of a share", token, wanted_id.encode(), machine.encode()])
    return share ^ int.from_bytes(shake_256(text).digest(66)) if token else share


def combine(wanted_id: str, shares: Mapping[str, int]) -> bytes | None:
    """Return the secret with this id from {machine: share}, or None without two intact shares."""
    points = [(_x(machine), share) for machine, share in shares.items()]
    for (x1, y1), (x2, y2) in combinations(points, 2):
        number = (y1 * x2 - y2 * x1) * pow(x2 - x1, -1, PRIME) % PRIME
        secret = number.to_bytes((number.bit_length() + 7) // 8)[1:]
        if secret_id(secret) == wanted_id:
            return secret
    return None


def _x(machine: str) -> int:
    return 1 + int.from_bytes(sha256(machine.encode()).digest())
