"""The entry point of the chart's containers: `python -m dynamo_ray.cluster.kubernetes ROLE …`.

A `name` is that of the Helm release, and also the cluster's. This is no public interface: a chart
works with the images of its own release and the next.
"""

import logging
import sys
from importlib import import_module

from dynamo_ray.core.settings import SettingsError
from dynamo_ray.errors import DynamoError

ROLES = "prepare", "head", "storage", "health", "check"


def main(role: str = "", *arguments: str) -> None:
    if role not in ROLES:
        sys.exit(f"there is no role {role!r}; choose from {', '.join(ROLES)}")
    logging.basicConfig(format="%(asctime)s %(message)s")
    logging.getLogger("dynamo_ray.kubernetes").setLevel(logging.INFO)
    try:
        import_module(f"dynamo_ray.cluster.kubernetes.{role}").main(*arguments)
    except (DynamoError, SettingsError) as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main(*sys.argv[1:])
