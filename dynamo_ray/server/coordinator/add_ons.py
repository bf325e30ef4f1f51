"""Creates the services that add-ons, such as the Redis port, run inside a coordinator."""

from typing import NamedTuple

from dynamo_ray.add_ons.first_seen.server import FirstSeenRequests
from dynamo_ray.add_ons.redis.port import RedisPort
from dynamo_ray.server.coordinator.service import ServiceHost


class AddOns(NamedTuple):
    first_seen: FirstSeenRequests
    redis: RedisPort


def add_ons_of(coordinator: ServiceHost, secrets: list[bytes]) -> AddOns:
    return AddOns(FirstSeenRequests(coordinator), RedisPort(coordinator, secrets))
