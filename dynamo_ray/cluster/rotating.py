"""Changes the secret of a running cluster without restarts (core/secret_rotation.py)."""

from __future__ import annotations

import logging
import time
from collections import Counter
from dataclasses import replace
from pathlib import Path
from secrets import token_bytes
from typing import TYPE_CHECKING, Any

from dynamo_ray import actors
from dynamo_ray.actors.ray_state import current_secrets
from dynamo_ray.cluster.changing import upgrading
from dynamo_ray.cluster.directory import folders_of, keep_secrets, save_anywhere
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.secret_rotation import is_announced, steps_to_new
from dynamo_ray.errors import (
    BadRequestError,
    DataDirectoryError,
)
from dynamo_ray.errors.steps import note
from dynamo_ray.profiles.files import CONFIG_FILE, load_profile, save_profile
from dynamo_ray.wire.keys import SECRET_BYTES, client_token, token_id

if TYPE_CHECKING:
    from dynamo_ray.actors.calls.sealing import Key

MEMBERS_S = 30.0
_log = logging.getLogger("dynamo_ray.upgrade")


def rotate(config: ClusterConfig) -> str:
    """Make all members use a new secret and still accept the old one. Return the new token."""
    with actors.rolling_restart.upgrade_lock(config.name):
        current, *steps = steps_to_new(_current(config), token_bytes(SECRET_BYTES))
        _wait_for_members(config, current)
        if not steps:
            _log.info("the secret has been changed already, but the old one is not yet revoked")
        for secrets in steps:
            if is_announced(current):
                _log.info("all members accept the new secret")
                time.sleep(upgrading.DETECT_S)  # until the coordinators inside clients do too
            _hand_out(config, secrets)
            current = secrets
        return _save_token(config, current[0])


def revoke(config: ClusterConfig, force: bool, wait_s: float) -> str:
    """Make all members refuse every secret but the newest. Return the valid token."""
    with actors.rolling_restart.upgrade_lock(config.name):
        secrets = _current(config)
        if is_announced(secrets):
            raise BadRequestError(
                "the change of the secret was interrupted; run `dynamo-ray secret rotate` again"
            )
        _wait_for_members(config, secrets)
        token = _save_token(config, secrets[0])
        if len(secrets) == 1:
            _log.warning("there is no old secret; `dynamo-ray secret rotate` replaces this one")
            return token
        if not force:
            _wait_for_clients(config, secrets, wait_s)
        time.sleep(upgrading.DETECT_S)  # for puts whose contexts were signed a moment ago
        _hand_out(config, secrets[:1])
        return token


def _keep_token(name: str, cluster_id: bytes, sealed: bytes) -> None:
    """Update this machine's profile of the cluster, if it has one."""
    profile = load_profile(name)
    if profile is not None and profile.cluster_id == cluster_id.hex():
        if profile.token != (token := _key(name).open(sealed).decode()):
            save_profile(replace(profile, token=token))


def _keep_secrets(folder: Path, name: str, cluster_id: bytes, sealed: bytes) -> bool:
    return keep_secrets(folder, cluster_id, current_secrets.opened(sealed, _key(name)))


def _key(name: str) -> Key:
    return actors.ray_key.get(actors.fleet.registry.some_members(name))


def _save_token(config: ClusterConfig, secret: bytes) -> str:
    token = client_token(secret)
    arguments = config.name, config.cluster_id, actors.ray_key.get().seal(token.encode())
    _keep_token(*arguments)
    actors.placement.do_on_each(_keep_token, *arguments)
    return token


def _current(config: ClusterConfig) -> list[bytes]:
    return actors.fleet.lookup.locate(config.name).secrets


def _hand_out(config: ClusterConfig, secrets: list[bytes]) -> None:
    # The file comes first, so that a stop neither loses a new token nor revives an old one.
    folders = folders_of(config.name, actors.fleet.lookup.survey(config.name)[1])
    sealed = current_secrets.sealed(secrets, key := actors.ray_key.get())
    if why := save_anywhere(folders, _keep_secrets, config.name, config.cluster_id, sealed):
        raise DataDirectoryError(
            f"the change of the secret stopped because {CONFIG_FILE} could not be saved ({why});"
            " repeat the command on the machine where the cluster was started"
        )
    note("saved the new secret" if secrets[1:] else "deleted the old secret")
    current_secrets.write(config.cluster_id, secrets, key)
    actors.fleet.announcing.announce_settings(config.name)
    _wait_for_members(config, secrets)


def _wait_for_members(config: ClusterConfig, secrets: list[bytes]) -> list[dict[str, Any]]:
    """Wait until all members have `secrets`, and return their reports."""
    from dynamo_ray.actors.upgrading import secret_reports

    ids, deadline = [token_id(client_token(one)) for one in secrets], time.monotonic() + MEMBERS_S
    while True:
        reports = secret_reports.collect(config.name)
        if not (late := [name for name, one in reports.items() if one.get("token_ids") != ids]):
            return [*reports.values()]
        if time.monotonic() > deadline:
            raise TimeoutError(
                f"the change of the secret stopped because {', '.join(late)} did not confirm it;"
                " when all members are up or replaced, run the same command again to continue"
            )
        time.sleep(upgrading.POLL_S)


def _wait_for_clients(config: ClusterConfig, secrets: list[bytes], wait_s: float) -> None:
    deadline = time.monotonic() + wait_s
    while users := Counter(
        host for report in _wait_for_members(config, secrets) for host in report["old_users"]
    ):
        if time.monotonic() >= deadline:
            hosts = ", ".join(f"{count} from {host}" for host, count in sorted(users.items()))
            raise TimeoutError(
                f"connections still use an old token ({hosts}); give those programs the new"
                " token, or cut them off with --force (force=True)"
            )
        time.sleep(upgrading.POLL_S)
