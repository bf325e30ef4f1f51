"""Aliases for renamed modules, so that programs and pickles can still import the old names."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED = {
    "dynamo_ray.actors.choosing": "dynamo_ray.actors.ray_selection",
    "dynamo_ray.actors.doors": "dynamo_ray.actors.ray_channels",
    "dynamo_ray.actors.fitting": "dynamo_ray.actors.tls_preflight",
    "dynamo_ray.actors.moving": "dynamo_ray.actors.relocation",
    "dynamo_ray.actors.renewing": "dynamo_ray.actors.rolling_restart",
    "dynamo_ray.actors.unprinted": "dynamo_ray.actors.log_filter",
    "dynamo_ray.admin.losses": "dynamo_ray.admin.votes",
    "dynamo_ray.blocking": "dynamo_ray.client.blocking",
    "dynamo_ray.changing": "dynamo_ray.cluster.node_changes",
    "dynamo_ray.client.allowance": "dynamo_ray.client.time_budget",
    "dynamo_ray.client.alone": "dynamo_ray.client.single_requests",
    "dynamo_ray.client.exact_lanes": "dynamo_ray.client.exact_operations",
    "dynamo_ray.client.outcomes": "dynamo_ray.client.reply_errors",
    "dynamo_ray.client.prefixes": "dynamo_ray.client.ranges",
    "dynamo_ray.client.queueing": "dynamo_ray.client.update_queue",
    "dynamo_ray.client.sending": "dynamo_ray.client.operations",
    "dynamo_ray.client.sharing": "dynamo_ray.client.shared_sessions",
    "dynamo_ray.cluster.embedding": "dynamo_ray.server.embedded_restarts",
    "dynamo_ray.cluster.launching": "dynamo_ray.cluster.running",
    "dynamo_ray.config": "dynamo_ray.profiles",
    "dynamo_ray.connecting": "dynamo_ray.cluster.connecting",
    "dynamo_ray.core.charter": "dynamo_ray.core.membership.charter",
    "dynamo_ray.core.coordination.begun": "dynamo_ray.core.coordination.takeover",
    "dynamo_ray.core.coordination.depth": "dynamo_ray.core.coordination.concurrency_limit",
    "dynamo_ray.core.coordination.exact": "dynamo_ray.core.coordination.exact_requests",
    "dynamo_ray.core.coordination.in_flight": "dynamo_ray.core.coordination.owner_calls",
    "dynamo_ray.core.coordination.joint": "dynamo_ray.core.coordination.combined_reply",
    "dynamo_ray.core.coordination.made": "dynamo_ray.core.coordination.minted_keys",
    "dynamo_ray.core.exact.gift": "dynamo_ray.core.exact.vote_transfer",
    "dynamo_ray.core.exact.memory": "dynamo_ray.core.exact.metadata",
    "dynamo_ray.core.membership.settle": "dynamo_ray.core.membership.rebalance",
    "dynamo_ray.core.messages.agreeing": "dynamo_ray.core.messages.epochs",
    "dynamo_ray.core.messages.marks": "dynamo_ray.core.messages.summaries",
    "dynamo_ray.core.node.lateness": "dynamo_ray.core.node.node",
    "dynamo_ray.core.node.room": "dynamo_ray.core.node.write_admission",
    "dynamo_ray.core.node.serving": "dynamo_ray.core.node.node",
    "dynamo_ray.core.reading.following": "dynamo_ray.core.reading.retries",
    "dynamo_ray.core.repair.inheriting": "dynamo_ray.core.repair.takeover",
    "dynamo_ray.core.replica.orders": "dynamo_ray.core.replica.key_index",
    "dynamo_ray.core.replica.plain": "dynamo_ray.core.replica.fast_path",
    "dynamo_ray.core.ring": "dynamo_ray.core.membership.ring",
    "dynamo_ray.core.versions.remains": "dynamo_ray.core.versions.garbage",
    "dynamo_ray.found": "dynamo_ray.client.results",
    "dynamo_ray.server.answers": "dynamo_ray.server.client_metrics",
    "dynamo_ray.server.asking": "dynamo_ray.server.member_requests",
    "dynamo_ray.server.closer": "dynamo_ray.server.log_sync_watchdog",
    "dynamo_ray.server.exact_line": "dynamo_ray.server.effects",
    "dynamo_ray.server.exact_requests": "dynamo_ray.server.effects",
    "dynamo_ray.server.front": "dynamo_ray.server.coordinator_fast_path",
    "dynamo_ray.server.gossiping": "dynamo_ray.server.gossip_driver",
    "dynamo_ray.server.lane": "dynamo_ray.server.node_fast_path",
    "dynamo_ray.server.ledger": "dynamo_ray.server.register_store",
    "dynamo_ray.server.levelling": "dynamo_ray.server.feature_levels",
    "dynamo_ray.server.line": "dynamo_ray.server.effects",
    "dynamo_ray.server.ranging": "dynamo_ray.server.range_requests",
    "dynamo_ray.server.rebuilding": "dynamo_ray.server.rebuild_driver",
    "dynamo_ray.server.recovering": "dynamo_ray.server.recovery_progress",
    "dynamo_ray.server.served": "dynamo_ray.server.node_metrics",
    "dynamo_ray.server.surroundings": "dynamo_ray.server.ray_worker",
    "dynamo_ray.server.vault": "dynamo_ray.server.node_storage",
    "dynamo_ray.server.visitors": "dynamo_ray.server.incoming_connections",
    "dynamo_ray.server.vitals": "dynamo_ray.server.process_metrics",
    "dynamo_ray.server.voting": "dynamo_ray.server.exact_keys",
    "dynamo_ray.sim.disk": "dynamo_ray.virtual.disk",
    "dynamo_ray.sim.found": "dynamo_ray.sim.prefix_checks",
    "dynamo_ray.sim.storm": "dynamo_ray.sim.nemesis",
    "dynamo_ray.sim.world": "dynamo_ray.virtual.world",
    "dynamo_ray.storage.filling": "dynamo_ray.storage.loader",
    "dynamo_ray.storage.mend": "dynamo_ray.storage.repair",
    "dynamo_ray.storage.places": "dynamo_ray.storage.locations",
    "dynamo_ray.storage.rehearsal": "dynamo_ray.storage.dry_run",
    "dynamo_ray.storage.singles": "dynamo_ray.storage.recovery",
    "dynamo_ray.survey": "dynamo_ray.admin.status",
    "dynamo_ray.tables": "dynamo_ray.cluster.datasets",
    "dynamo_ray.virtual.cluster": "dynamo_ray.sim.cluster",
    "dynamo_ray.virtual.disks": "dynamo_ray.virtual.computers",
    "dynamo_ray.virtual.run": "dynamo_ray.sim.run",
    "dynamo_ray.virtual.surroundings": "dynamo_ray.virtual.patching",
    "dynamo_ray.watch.odd": "dynamo_ray.watch.story",
    "dynamo_ray.watch.outliers": "dynamo_ray.watch.story",
    "dynamo_ray.watch.service": "dynamo_ray.watch.site",
    "dynamo_ray.watch.serving": "dynamo_ray.watch.http_server",
    "dynamo_ray.watch.watching": "dynamo_ray.watch.polling",
    "dynamo_ray.watch.words": "dynamo_ray.watch.formatting",
    "dynamo_ray.wire.arrivals": "dynamo_ray.wire.socket_acceptor",
    "dynamo_ray.wire.beats": "dynamo_ray.wire.tick_alignment",
    "dynamo_ray.wire.greeting": "dynamo_ray.wire.handshake_protocol",
    "dynamo_ray.wire.pacing": "dynamo_ray.wire.handshake_queue",
    "dynamo_ray.wire.turns": "dynamo_ray.wire.flush_scheduler",
}


class Moved(MetaPathFinder, Loader):
    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in MOVED else None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(MOVED[module.__name__])


def remember() -> None:
    if not any(isinstance(one, Moved) for one in sys.meta_path):
        sys.meta_path.append(Moved())
