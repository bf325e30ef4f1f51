"""A new secret, and functions that hand it to running members."""

import asyncio

from dynamo_ray.wire.keys import client_credentials, client_token

NEW = b"n" * 32
NEW_CREDENTIALS = client_credentials(client_token(NEW))


def members(cluster):
    return [*cluster.nodes.values(), *cluster.coordinators.values()]


async def hand_out(cluster, *steps, pause_s=1.0):
    for cluster.secrets in steps:
        for one in members(cluster):
            one.set_secrets(cluster.secrets)
            await asyncio.sleep(pause_s)


async def find_new(wanted_id):
    return NEW_CREDENTIALS
