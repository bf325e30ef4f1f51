"""A key for what travels through Ray, for tests that have no Ray."""

from dynamo_ray.actors.calls.sealing import Key
from dynamo_ray.actors.ray_state import current_secrets, ray_key

KEY = Key(b"k" * 32)


def use_key(patch):
    """Let every process have KEY, and let no secret have changed."""
    patch.setattr(current_secrets, "read", lambda cluster_id, key: [])
    patch.setattr(ray_key, "get", lambda members=(): KEY)
