"""Compares the LangGraph checkpointer with LangGraph's own for PostgreSQL and SQLite.

    pip install langgraph-checkpoint-postgres 'psycopg[binary]' langgraph-checkpoint-sqlite
    python -m benchmarks langgraph_speed [--rounds 9]

The same graphs run on each checkpointer in turn, in every round. The cluster has three nodes on
this machine. PostgreSQL is one server, started here if `initdb` is on the PATH. All have their
default settings, and sync a write to disk before they acknowledge it.

dynamo_ray keeps three copies of each checkpoint, and the others keep one. LangGraph's in-memory
checkpointer runs too, and shows the time that LangGraph itself takes. A ratio is the time of
dynamo_ray divided by that of the other checkpointer.
"""

import operator
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Annotated, Any, TypedDict

from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import END, START, StateGraph

import dynamo_ray
from benchmarks.harness.arguments import parser_for
from dynamo_ray.langgraph import DynamoRaySaver

STEPS, READS, MESSAGE_BYTES = 100, 50, 1000
OURS = "dynamo_ray"


class State(TypedDict):
    count: int
    messages: Annotated[list[str], operator.add]


def looping(saver: BaseCheckpointSaver, steps: int, message_bytes: int = 0) -> Any:
    """Compile a graph whose node runs `steps` times, and may add a message each time."""

    def work(state: State) -> dict[str, Any]:
        messages = {"messages": [os.urandom(message_bytes // 2).hex()]} if message_bytes else {}
        return {"count": state["count"] + 1, **messages}

    builder = StateGraph(State).add_node(work).add_edge(START, "work")
    builder.add_conditional_edges("work", lambda state: "work" if state["count"] < steps else END)
    return builder.compile(checkpointer=saver)


def new_thread() -> dict[str, Any]:
    configurable = {"thread_id": str(uuid.uuid4()), "checkpoint_ns": ""}
    return {"configurable": configurable, "recursion_limit": 2 * STEPS}


def timed_ms(call: Callable[[], Any], times: int = 1) -> float:
    began = perf_counter()
    for _ in range(times):
        call()
    return 1000 * (perf_counter() - began) / times


def measure(saver: BaseCheckpointSaver) -> dict[str, float]:
    """Run each workload once, and return {workload name: milliseconds}."""

    def step_ms(config: dict[str, Any], durability: str, message_bytes: int = 0) -> float:
        graph = looping(saver, STEPS, message_bytes)
        return timed_ms(lambda: graph.invoke({"count": 0}, config, durability=durability)) / STEPS

    small, chat, turns, one_step = new_thread(), new_thread(), new_thread(), looping(saver, 1)
    return {
        'a step, durability="sync"': step_ms(small, "sync"),
        'a step, durability="async"': step_ms(new_thread(), "async"),
        'a step that adds 1 kB, up to 100 kB, "sync"': step_ms(chat, "sync", MESSAGE_BYTES),
        "an invocation of one node": timed_ms(lambda: one_step.invoke({"count": 0}, turns), 20),
        "reading a thread": timed_ms(lambda: saver.get_tuple(small), READS),
        "reading a thread of 100 kB": timed_ms(lambda: saver.get_tuple(chat), READS),
        f"listing {STEPS + 2} checkpoints": timed_ms(lambda: list(saver.list(small)), 3),
    }


@contextmanager
def ours(folder: Path) -> Iterator[BaseCheckpointSaver]:
    with (
        dynamo_ray.start(
            "langgraph-savers", nodes=3, data_dir=str(folder), durability="written"
        ) as cluster,
        cluster.connect(timeout_s=10) as client,
    ):
        yield DynamoRaySaver(client)


@contextmanager
def postgres(folder: Path) -> Iterator[BaseCheckpointSaver]:
    from langgraph.checkpoint.postgres import PostgresSaver

    if shutil.which("initdb") is None:
        raise ImportError("initdb is not on the PATH")
    user = "nobody" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root
    if user:
        shutil.chown(folder, user)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]

    def command(*words: str) -> None:
        subprocess.run(words, user=user, cwd=folder, check=True, stdout=subprocess.DEVNULL)

    command("initdb", "-D", "data", "-U", "bench", "-A", "trust", "-E", "UTF8", "--no-locale")
    options = f"-h 127.0.0.1 -p {port} -k {folder}"
    command("pg_ctl", "start", "-D", "data", "-l", "log", "-o", options)
    try:
        url = f"postgresql://bench@127.0.0.1:{port}/postgres"
        with PostgresSaver.from_conn_string(url) as saver:
            saver.setup()
            yield saver
    finally:
        command("pg_ctl", "stop", "-D", "data", "-m", "fast")


@contextmanager
def sqlite(folder: Path) -> Iterator[BaseCheckpointSaver]:
    from langgraph.checkpoint.sqlite import SqliteSaver

    with SqliteSaver.from_conn_string(str(folder / "checkpoints.db")) as saver:
        yield saver


def report(rounds: dict[str, list[dict[str, float]]]) -> None:
    """Print each checkpointer's median time, and the per-round ratios of dynamo_ray's to it."""
    print(f"| ms (× = time of {OURS} / time of the other) | {' | '.join(rounds)} |")
    print("|---" * (len(rounds) + 1) + "|")
    for workload in rounds[OURS][0]:
        cells = []
        for name, results in rounds.items():
            cell = f"{median(one[workload] for one in results):.2f}"
            if name != OURS:
                pairs = zip(rounds[OURS], results, strict=True)
                ratios = [mine[workload] / theirs[workload] for mine, theirs in pairs]
                cell += f" (×{median(ratios):.2f}, {min(ratios):.2f}–{max(ratios):.2f})"
            cells.append(cell)
        print(f"| {workload} | {' | '.join(cells)} |")


def main(argv: Sequence[str]) -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--rounds", type=int, default=9, help="after one round to warm up")
    options = parser.parse_args(argv)
    with ExitStack() as stack:
        savers = {}
        for name, start in {OURS: ours, "PostgreSQL": postgres, "SQLite": sqlite}.items():
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            try:
                savers[name] = stack.enter_context(start(folder))
            except ImportError as error:
                print(f"{name} is left out: {error}")
        savers["in memory"] = InMemorySaver()
        rounds: dict[str, list[dict[str, float]]] = {name: [] for name in savers}
        for number in range(options.rounds + 1):
            for name in list(savers)[:: 1 if number % 2 else -1]:
                results = measure(savers[name])
                if number:
                    rounds[name].append(results)
    report(rounds)


if __name__ == "__main__":
    main(sys.argv[1:])
