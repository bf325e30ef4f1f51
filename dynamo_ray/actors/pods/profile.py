"""Keeps a cluster's profile in each of its pods, so that commands work there without Ray's head."""

import threading
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from dynamo_ray.actors.hosting.server_thread import HostedServer
from dynamo_ray.core.membership.pool import addresses_in
from dynamo_ray.errors import DynamoError
from dynamo_ray.process.mounts import mount_of
from dynamo_ray.profiles import files
from dynamo_ray.server.member_server import MemberServer
from dynamo_ray.wire.keys import client_token

POLL_S = 2.0


def keep(hosted: HostedServer, folder: Path, ray_address: str, stopping: threading.Event) -> None:
    """Save the addresses and the client token whenever they change, until `stopping`.

    Nothing is saved on the disk of the node's data in `folder`, which must reveal no token.
    """
    if mount_of(files.home()) == mount_of(folder):
        return
    saved = None
    while not stopping.is_set():
        with suppress(OSError, DynamoError):  # no data depends on the profile
            profile = hosted.call(_profile_of, hosted.server, ray_address)
            if profile != saved:
                save(profile)
                saved = profile
        stopping.wait(POLL_S)


def _profile_of(server: MemberServer, ray_address: str) -> files.Profile:
    config, token = server.config, client_token(server.secrets[0])
    profile = files.Profile(config.name, config.cluster_id.hex(), addresses_in(server.view), token)
    return replace(profile, ray_address=ray_address)


def save(profile: files.Profile) -> None:
    """Save a profile, unless `start` has run in this pod and has made a fuller one."""
    if not any(known.data_dir for known in files.load_all(profile.name)):
        files.save_profile(profile)
