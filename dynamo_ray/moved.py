"""Keeps the module paths of earlier releases importable, for programs and pickles."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from importlib.abc import Loader
else:
    Loader = object  # importlib.abc takes as long to import as the rest of `import dynamo_ray`

# (old package, new package): the modules or packages that moved, as "name" or "old:new".
_MOVES = {
    ("", ""): "config:profiles watch:monitor",
    ("", "admin"): "survey:status",
    ("", "client"): "found:results",
    ("", "client.blocking"): "blocking:client",
    ("", "cluster"): "changing:node_changes connecting tables:datasets",
    ("", "process"): "forks green lazily:lazy_imports machine:memory runtime subprocesses"
    " worker_thread",
    ("", "profiles"): "restarts",
    ("", "ray_compat"): "ray_internals ray_options",
    ("", "sim"): "virtual",
    ("actors", ""): "access:actors",
    ("actors.ray_cluster", "actors"): "copy_updates",
    ("actors", "actors"): "doors:ray_channels fitting:tls_preflight installed:release_check"
    " lasting:actor_stub renewing:rolling_restart",
    ("actors", "actors.keeper"): "homing:loop moving:loop relocation:loop",
    ("actors", "actors.ray_cluster"): "attaching choosing:ray_selection driver_notice"
    " inquiry:address_lookup job_environment local_ray log_filter offline_ray presence"
    " ray_selection uninterrupted:signal_shield unprinted:log_filter",
    ("actors", "redis"): "redis_setting:port_setting",
    ("admin", ""): "composites:add_ons",
    ("admin", "admin"): "losses:votes",
    ("admin", "redis.admin"): "redis_status:status",
    ("cli", "cli"): "reach:connect",
    ("cli", "cli.add_ons"): "redis_port shared",
    ("cli", "cli.bulk"): "compression csv_dump csv_rows distinct hive_partitions inputs items"
    " json_rows parquet_int128 parquet_rows part_files text_files typed_json",
    ("cli", "cli.cluster"): "clusters:list_clusters deleting:delete_cluster"
    " setting_values settings"
    " shape:start_options upgrade",
    ("cli.cluster", "cli.cluster"): "start_spread:start",
    ("cli", "cli.demo"): "broadcast:demo_page fast_path_share:demo_steps"
    " simulate:sim story:demo_steps",
    ("cli", "cli.keys"): "contents:put exact locks:lock object_text prefixes:list_keys"
    " scans:get trace",
    ("cli", "cli.monitor"): "logs metrics screen staleness status top ui",
    ("cli", "cli.nodes"): "changes coordinators:coordinator rings:ring",
    ("cli", "cli.repair"): "backup copies:repair directories",
    ("cli", "rows"): "parquet_metadata parquet_times:times parquet_values:column_reader",
    ("client", ""): "crdt",
    ("client", "client"): "allowance:time_budget prefixes:ranges queueing:update_queue"
    " rows:arguments",
    ("client", "client.blocking"): "background blocking_methods:methods caller_thread direct",
    ("client", "client.exact"): "exact_lanes:operations exact_operations:operations lock_driver"
    " locks waits blocking_exact:api",
    ("client", "client.tracing"): "spans staleness traces",
    ("client", "client.transport"): "alone:single_requests batching channels expiry_timer"
    " keyed_senders operations outcomes:reply_errors reply_errors requesting:failover seeds"
    " sending:operations session shared_sessions sharing:shared_sessions single_requests"
    " traffic:flow_control",
    ("client", "first_seen"): "first_seen:client first_seen_storage:stored_sets ray_task",
    ("cluster", ""): "access:cluster",
    ("cluster", "cluster.changing"): "following node_plans reconfiguring spread_checks spreading"
    " upgrading",
    ("cluster", "cluster.connecting"): "by_address",
    ("cluster", "cluster.finding"): "choice launching:running redirection running",
    ("cluster", "cluster.maintenance"): "backups logs offline",
    ("cluster", "cluster.starting"): "launch preparing site_warnings start_arguments start_plan"
    " start_rules",
    ("cluster", "first_seen"): "deduplicating:datasets",
    ("cluster", "redis.admin"): "redis_port:port_changes redis_urls:urls",
    ("cluster", "server.coordinator"): "embedding:embedded_restarts",
    ("core", ""): "add_ons",
    ("core", "core"): "reading:scan",
    ("core", "core.membership"): "charter:cluster_config ring",
    ("core.client", "core.client"): "hedging:coordinators",
    ("core", "crdt"): "crdt:logic",
    ("core", "first_seen"): "first_seen:logic",
    ("core", "redis"): "redis:logic",
    ("core.add_ons", ""): "keys:add_ons",
    ("core.coordination", "core.coordination"): "begun:fallback_to_python depth:concurrency_limit"
    " exact:exact_requests in_flight:owner_calls joint:combined_reply made:minted_keys"
    " takeover:fallback_to_python",
    ("core.crdt", "crdt.logic"): "folding:compaction",
    ("core.exact", "core.exact"): "gift:vote_transfer heirs:acceptor_recovery memory:metadata"
    " spare_votes:retained_votes sweep:gc",
    ("core.first_seen", "first_seen.logic"): "claimants:callers sealed_log:checksummed_log"
    " seals:checksums",
    ("core.membership", "core.membership"): "charter:cluster_config settle:rebalance"
    " spares:candidates",
    ("core.messages", "core.messages"): "agreeing:epochs marks:summaries readings:read_replies"
    " upkeep:repair",
    ("core.messages", "first_seen.logic"): "claims:messages",
    ("core.node", "core.node"): "lateness:node room:write_admission serving:node",
    ("core.reading", "core.scan"): "following:retries sweep:partition_scan",
    ("core.redis", "redis.logic"): "lanes:batch_queues",
    ("core.repair", "core"): "pace",
    ("core.repair", "core.repair"): "handover:transfer_source inheriting:replacement"
    " receive:transfer_target takeover:replacement",
    ("core.replica", "core.replica"): "lives:dot_allocator orders:key_index plain:fast_path"
    " remembered:recent_put_ids",
    ("core.membership", "core.exact"): "lease_dates",
    ("core.membership", "core.following"): "following:follower following_checks:checks"
    " following_drain:drain following_journal:journal",
    ("core.versions", "core.versions"): "pieces:state_editing remains:garbage"
    " repeats:duplicate_puts",
    ("langgraph", "langgraph.threads"): "garbage history ordering page_listing paging records"
    " rewriting serializing snapshot thread transcripts",
    ("redis", "redis.commands"): "arguments bits clients cursors expiry introspection key_count"
    " keyspace lcs numbers patterns plans refusals scripts strings transactions",
    ("redis", "redis.lua"): "lua_interpreter:interpreter lua_messages:messages"
    " lua_process:fork_server lua_values:values lua_workers:workers script_commands",
    ("server", "first_seen"): "first_seen:server",
    ("server", "redis"): "redis_port:port",
    ("server", "server"): "asking:member_requests gossiping:gossip_driver"
    " levelling:feature_levels surroundings:ray_worker vitals:process_metrics",
    ("server", "server.coordinator"): "answers:client_metrics client_metrics"
    " coordinator_fast_path:fast_path effects embedded embedded_restarts exact_line:effects"
    " exact_requests:effects front:fast_path line:effects range_requests ranging:range_requests"
    " tracing watches",
    ("server", "server.node"): "closer:log_sync_watchdog exact_keys housekeeping"
    " incoming_connections lane:fast_path ledger:register_store log_sync_watchdog"
    " node_fast_path:fast_path node_metrics:metrics node_storage:storage rebuild_driver"
    " rebuilding:rebuild_driver recovering:recovery_progress recovery_progress register_store"
    " served:metrics snapshots vault:storage visitors:incoming_connections voting:exact_keys"
    " writer",
    ("sim", "crdt.sim"): "shared:clients shared_checks:checks shared_history:history",
    ("sim", "first_seen.sim"): "first_seen:clients first_seen_checks:checks",
    ("sim", "redis.sim"): "redis_clients:clients redis_commands:commands",
    ("sim", "sim.checkers"): "found:prefix_checks history instruments linearizable prefix_checks"
    " witness",
    ("sim", "sim.faults"): "nemesis operator releases storm:nemesis upgrading",
    ("sim", "sim.virtual"): "disk world",
    ("sim", "sim.workloads"): "clients exact following prefixes waits",
    ("storage", "storage"): "filling:loader mend:repair places:locations rehearsal:dry_run"
    " sealed:checksummed singles:recovery earlier:markers ended:markers unsynced:markers"
    " voted:markers",
    ("virtual", "sim"): "cluster run",
    ("virtual", "sim.virtual"): "disks:computers surroundings:patching",
    ("watch", "monitor"): "odd:summary outliers:summary reading:samples service:site"
    " serving:http_server story:summary verdict:health watching:polling words:formatting",
    ("wire", "wire"): "arrivals:socket_acceptor beats:tick_alignment greeting:handshake_protocol"
    " pacing:handshake_queue turns:flush_scheduler",
    ("wire", "wire.tls"): "certificates ciphers encryption tls_transport:transport",
}
# Renamed classes and functions, which a module also has under their old names once it has been
# imported by an old path.
_RENAMED = {"Call": "PreparedCall", "Charter": "ClusterConfig", "Door": "ListenerConfig"}
_RENAMED |= {"SpareCapacity": "IdleTime", "SpareVotes": "RetainedVotes"}
_RENAMED |= {"Spares": "Candidates", "SpareOrder": "CandidateOrder", "Lasting": "Stub"}


def _path(package: str, name: str) -> str:
    separator = "_" if package.split(".")[0] == "cli" else "."
    return f"dynamo_ray{separator}{package}".rstrip(".") + f".{name}"


MOVED = {
    _path(old, name.split(":")[0]): _path(new, name.split(":")[-1])
    for (old, new), names in _MOVES.items()
    for name in names.split()
}


def _new_path(path: str) -> str | None:
    package, _, name = path.rpartition(".")
    if package == "cli" and "cli.interrupts" in sys.modules:  # ours, in a checkout
        return MOVED.get(f"dynamo_ray_{path}", "").removeprefix("dynamo_ray_")
    return MOVED.get(path) or (f"{MOVED[package]}.{name}" if package in MOVED else None)


class Moved(Loader):
    """An import hook that redirects a module's path in earlier releases to its current path."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        new = _new_path(name)
        return ModuleSpec(name, self, loader_state=new) if new and find_spec(new) else None

    def get_code(self, name: str) -> CodeType:
        """Return code that runs a moved module, since older releases call `python -m OLD_PATH`."""
        run = f"import runpy; runpy.run_module({_new_path(name)!r}, run_name='__main__')"
        return compile(run, name, "exec")

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        sys.modules[module.__name__] = moved = import_module(module.__spec__.loader_state)
        if any(path.startswith(f"{module.__name__}.") for path in MOVED):
            vars(moved).setdefault("__path__", [])  # a package may have become a module
        for old, new in _RENAMED.items():
            if new in vars(moved):
                vars(moved).setdefault(old, vars(moved)[new])


def keep_names(package: str, *modules: str) -> None:
    """Keep old imports working: look up names missing from `package` in the given submodules."""

    def get(name: str) -> Any:
        # `from package import submodule` asks here first, and must not load the other modules.
        if not name.startswith("__") and find_spec(f"{package}.{name}") is None:
            for module in modules:
                names = vars(import_module(f"{package}.{module}"))
                for one in (name, _RENAMED.get(name, name)):
                    if one in names:
                        return names[one]
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    vars(sys.modules[package])["__getattr__"] = get


def remember() -> None:
    """Put the import hook for renamed modules first in sys.meta_path, so no module loads twice."""
    if not any(isinstance(one, Moved) for one in sys.meta_path):
        sys.meta_path.insert(0, Moved())
