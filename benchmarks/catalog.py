"""Lists the benchmarks with their questions, and runs one by its name."""

import runpy
import sys

QUESTIONS = {
    "beside_release": "Is this checkout worse than an earlier release in anything?",
    "latency_across_failure": "How slow do calls get when a server dies, hangs or stalls?",
    "hedging_under_overload": "What does hedging cost on an overloaded machine?",
    "call_cost": "What do contexts, lifetimes and faults add to a call?",
    "thread_and_task_speed": "How fast is a client in many threads and in Ray tasks?",
    "speed_beside_peers": "How fast are puts and gets beside Redis and the baselines?",
    "exact_key_speed": "How fast are exact keys beside etcd and Redis?",
    "redis_port_speed": "How fast is the Redis port beside Redis?",
    "redis_flush_time": "How long does FLUSHDB take, and how slow are other clients meanwhile?",
    "langgraph_speed": "How fast is the checkpointer beside LangGraph's own?",
    "cpu_per_operation": "How much CPU time does the fast path save, and TLS add?",
    "throughput_by_machines": "How does throughput grow with the machines, in a model?",
    "session_memory": "Does a node's memory follow the live sessions?",
    "recovery_time": "How long does a restart, rebuild, join or restore take?",
    "beside_tasks": "How fast are calls beside busy tasks, and what do idle members cost?",
    "batch_after_restart": "How slow is a batch whose keys a restarted node has missed?",
    "first_seen_speed": "How many keys a second does first_seen deduplicate?",
    "waiter_cost": "How soon does a waiter see a put, and what does it cost?",
    "shared_set_speed": "How fast is a shared set beside a JSON list?",
    "expiry_pace": "Does the removal of expired exact keys keep up with writes?",
    "prefix_search_time": "How long does a search by prefix take beside Redis?",
    "object_codec_cost": "How many bytes and how much time does the objects codec add?",
    "cpu_by_cluster_size": "Does an operation take more CPU time in a larger cluster?",
    "membership_change_cost": "What does moving partitions cost members and clients?",
    "gossip_rounds": "In how many rounds does a change reach every node?",
    "cpu_beside_checkout": "How much CPU time does a change, such as metrics, add?",
    "monitoring_cost": "What do polling the members and keeping their history cost?",
    "storage_cost": "What do a node's keys, log, snapshots and recovery cost?",
}


def listing() -> str:
    """Return one line for each benchmark, with its name and its question."""
    width = max(map(len, QUESTIONS))
    return "\n".join(f"{name:{width}}  {question}" for name, question in QUESTIONS.items())


def module_of(name: str) -> str:
    return f"benchmarks.questions.{name}"


def run(name: str, *arguments: str) -> None:
    """Run a benchmark as the main module, where multiprocessing looks for its functions."""
    sys.argv[1:] = arguments
    runpy.run_module(module_of(name), run_name="__main__", alter_sys=True)
