"""Quickstart: start a cluster, then write, read and delete keys.

    python examples/01_quickstart.py

If Ray is not running, `start` launches it locally. Both stop when the `with` block exits.
"""

import tempfile

import dynamo_ray


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        dynamo_ray.start("quickstart", nodes=3, data_dir=folder) as cluster,
        # A key can have several concurrent values. The resolver chooses the one to return.
        cluster.connect(resolver=dynamo_ray.last_write_wins) as client,
    ):
        client.put("viewed:7", b'["book"]')
        found = client.get("viewed:7")
        print("read      ", found.value)

        # A put with the context of a read replaces only the versions that the read returned.
        done = client.put("viewed:7", b'["book", "lamp"]', context=found.context)
        client.put("viewed:7", b'["lamp"]', context=done.context)
        print("replaced  ", client.get("viewed:7").value)

        # A multi-key call takes one round trip, and each key succeeds or fails independently.
        client.put_many({f"feature:{i}": str(i * i).encode() for i in range(1000)})
        squares = client.get_many(f"feature:{i}" for i in range(1000))
        print("many      ", sum(int(found.value or 0) for found in squares.values()))

        client.put("cache:7", b"short-lived", ttl_s=60)
        client.delete("viewed:7")
        print("deleted   ", client.get("viewed:7").found)

        for node in cluster.status().nodes:
            print(f"node {node.name}    {node.state}, {node.live_keys} keys")


if __name__ == "__main__":
    main()
