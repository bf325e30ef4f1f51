"""Starts a cluster and exits. The arguments are `NAME FOLDER RAY_ADDRESS OPTIONS`.

This is a separate process, because Ray kills attached processes when its own components die.
"""

import json
import sys


def main() -> None:
    """Start the cluster and print its addresses and client token as JSON."""
    import dynamo_ray

    name, folder, ray_address, options = sys.argv[1:]
    given = json.loads(options)
    cluster = dynamo_ray.start(name, data_dir=folder, ray_address=ray_address, **given)
    print(json.dumps({"addresses": cluster.addresses, "token": cluster.token}), flush=True)


if __name__ == "__main__":
    main()
