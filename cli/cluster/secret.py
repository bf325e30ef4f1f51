"""The commands `token` and `secret`, which print the cluster's tokens and replace them."""

from dataclasses import replace

from .. import render
from ..attach import attached
from ..confirm import confirmed
from ..connect import connect_args
from ..exits import UsageError, explaining
from ..options import JSON, Change, Target, flag

RESUME = "the cluster keeps serving; run the same command again to finish"


async def token(
    target: Target,
    read_only: bool = flag("Print the token that allows only reads."),
    as_json: bool = JSON,
) -> None:
    """Print the token with which programs connect.

    It is also the password of the Redis port. Keep it secret.
    """
    from dynamo_ray.cluster.connecting.by_address import tokens

    arguments = connect_args(target)
    full, reading = await tokens(arguments)
    if arguments.name and arguments.given_token and full != reading:
        # The given token is valid, but after `secret rotate` it is the old one.
        full, reading = await tokens(replace(arguments, address=None, token=None))
    if full == reading and not read_only:
        raise UsageError("a read-only token cannot give the client token; add --read-only")
    chosen = reading if read_only else full
    if as_json:
        render.show_result("token/1", token=chosen, read_only=read_only)
    else:
        render.show(chosen)


def rotate(target: Target, change: Change, as_json: bool = JSON) -> None:
    """Give the cluster a new secret and new tokens.

    The cluster keeps serving. The old tokens work until `secret revoke`.
    """
    cluster = attached(target)
    if is_done := confirmed(change, f"give cluster {cluster.name} a new secret and new tokens"):
        with explaining(RESUME), render.print_logs("dynamo_ray.upgrade"):
            cluster.rotate_secret()
        render.log(f"`dynamo-ray token -c {cluster.name}` prints the new token")
        render.log(f"the old tokens work until `dynamo-ray secret revoke -c {cluster.name}`")
    if as_json:
        render.show_result("secret.rotate/1", name=cluster.name, done=is_done)


def revoke(
    target: Target,
    change: Change,
    force: bool = flag("Cut off the programs that still use an old token."),
    as_json: bool = JSON,
) -> None:
    """Refuse the old tokens, after `secret rotate`.

    Waits up to a minute until no connection uses them.
    """
    cluster = attached(target)
    if is_done := confirmed(change, f"revoke the old secret and tokens of cluster {cluster.name}"):
        with explaining(RESUME), render.print_logs("dynamo_ray.upgrade"):
            cluster.revoke_old_secret(force=force)
        render.log(f"cluster {cluster.name} accepts only its current tokens")
    if as_json:
        render.show_result("secret.revoke/1", name=cluster.name, done=is_done)
