"""Tests that only one node of each pair sends pings, and that both detect the other's failure."""

import json
from pathlib import Path
from typing import Any

from dynamo_ray.core.membership.detector import is_pinger
from dynamo_ray.server.node.incoming_connections import _node_at
from dynamo_ray.server.node.server import NodeServer
from tests.support.loopback import Loopback, run, until


def spared(cluster: Loopback) -> set[tuple[bytes, bytes]]:
    """Return the pairs (node, peer) in which the node relies on the peer's pings to it."""
    found = set()
    for server in cluster.nodes.values():
        assert server.listener is not None
        callbacks = [one.on_pinged for one in server.listener.connections]
        found |= {
            (server.me, node) for node, peer in server.peers.items() if peer._on_pinged in callbacks
        }
    return found


def is_one_of_each_pair(cluster: Loopback) -> bool:
    nodes = [server.me for server in cluster.nodes.values()]
    pairs = {(a, b) for a in nodes for b in nodes if a != b and is_pinger(b, a)}
    return len(pairs) == len(nodes) * (len(nodes) - 1) / 2 and spared(cluster) == pairs


def test_only_one_node_of_each_pair_sends_pings_even_after_a_restart(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=4, coordinators=1) as cluster:
            await until(lambda: is_one_of_each_pair(cluster))
            await cluster.kill_node("n2")
            await cluster.start_node("n2")
            await until(lambda: is_one_of_each_pair(cluster))
            await cluster.settled()

    run(scenario())


def test_all_nodes_suspect_a_hung_node_until_it_resumes(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=4, coordinators=1) as cluster:
            await until(lambda: is_one_of_each_pair(cluster))
            hung = cluster.nodes["n3"].me
            others = [server for server in cluster.nodes.values() if server.me != hung]
            cluster.hang("n3")
            await until(lambda: all(hung in one.detector.suspected for one in others))
            cluster.wake("n3")
            await cluster.settled()

    run(scenario())


def test_peer_address_is_taken_only_from_the_valid_status_reply_of_a_storage_node() -> None:
    status = {"role": "node", "address": "127.0.0.1:7"}
    assert _node_at([json.dumps(status)]) == "127.0.0.1:7"
    for other in (
        [],
        [b"\xff"],
        [None],
        ["{"],
        ["[]"],
        ["{}"],
        [json.dumps({**status, "role": "coordinator"})],
        [json.dumps({**status, "role": ""})],
    ):
        assert _node_at(other) == ""


def test_one_way_connection_loss_is_detected_by_both_nodes(tmp_path: Path) -> None:

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            await until(lambda: is_one_of_each_pair(cluster))
            first, second = cluster.nodes["n1"], cluster.nodes["n2"]
            for speaker, deaf in ((first, second), (second, first)):
                wires = wires_between(speaker, deaf)
                for wire in wires:
                    wire.pause_reading()
                await until(
                    lambda: (
                        second.me in first.detector.suspected
                        and first.me in second.detector.suspected
                    )
                )
                for wire in wires:
                    if not wire.is_closing():
                        wire.resume_reading()
                await cluster.settled()
                await until(lambda: is_one_of_each_pair(cluster))

    run(scenario())


def wires_between(speaker: NodeServer, deaf: NodeServer) -> list[Any]:
    """Return the two transports on which `deaf` receives data from `speaker`."""
    own, others = deaf.peers[speaker.me].connection, speaker.peers[deaf.me].connection
    assert own is not None and others is not None and deaf.listener is not None
    place = others._transport.get_extra_info("sockname")
    (called,) = [one for one in deaf.listener.connections if one.address == place]
    return [own._transport, called._transport]
