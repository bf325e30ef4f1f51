"""The `delete-cluster` command, which deletes a stopped cluster and its data."""

from collections.abc import Sequence
from pathlib import Path

import typer

from .. import render
from ..confirm import confirmed
from ..connect import chosen_by_name
from ..options import JSON, Change, known_names, option, required
from .list_clusters import size_of


def delete_cluster(
    ctx: typer.Context,
    change: Change,
    name: str = required("NAME", "The cluster's name.", autocompletion=known_names),
    data_dir: Path | None = option(
        "The data directory, if `dynamo-ray clusters` does not show it.", metavar="DIR"
    ),
    ray_address: str | None = option(
        "The Ray address (or $RAY_ADDRESS), needed if the cluster spans several machines.",
        metavar="HOST:PORT",
    ),
    as_json: bool = JSON,
) -> None:
    """Permanently delete a stopped cluster and all its data. Backups are kept."""
    from dynamo_ray.cluster import deleting
    from dynamo_ray.cluster.finding.choice import token_variable
    from dynamo_ray.cluster.finding.ownership import require

    choice = chosen_by_name(ctx.obj, name)
    machines: Sequence[str] = ()
    if (folder := deleting.half_deleted(name, data_dir)) is None:
        with token_variable(None):
            stopped = deleting.find_stopped(name, data_dir, ray_address)
        choice.check_full_access(stopped.secrets)
        require(name, stopped.config.cluster_id.hex())
        folder, machines = stopped.folder, stopped.machines
    where = f" on {', '.join(machines)} and any added machines" if machines else ""
    size = render.size(size_of(folder))
    if not confirmed(change, f"delete cluster {name} for good: {size} in {folder}{where}"):
        return
    with token_variable(None):
        deleting.delete_cluster(name, data_dir=folder, ray_address=ray_address)
    if as_json:
        render.show_result("delete_cluster/1", name=name, data_dir=str(folder))
    else:
        left = "; other files in its folder stay" if folder.exists() else ""
        render.log(f"{name} is deleted{left}")
