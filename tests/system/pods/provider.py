"""A node provider for Ray's autoscaler, which orders pods through files (autoscaler.py)."""

import json
from pathlib import Path

from ray.autoscaler._private.fake_multi_node.node_provider import FakeMultiNodeProvider

ORDERS = Path("/tmp/orders")


class Provider(FakeMultiNodeProvider):
    def _create_node_with_resources_and_labels(self, node_config, tags, count, resources, labels):
        with self.lock:
            name = self._next_hex_node_id()
            draft = ORDERS.with_suffix(".new")
            draft.write_text(json.dumps([tags["ray-user-node-type"], resources, labels]))
            self._nodes[name] = {"tags": tags, "node": draft.replace(ORDERS / name)}

    def _terminate_node(self, node):
        node["node"].unlink(missing_ok=True)
