"""Run a LangGraph agent as a Ray actor, kill a storage node and the actor, and continue.

    pip install '.[langgraph]'
    python examples/06_agent.py

The agent plans a trip, one day per step. A real one would call a model where this one picks from a
list. Each step is saved as a checkpoint, so a new actor continues where the old one died.
"""

import operator
import tempfile
import time
from typing import Annotated, TypedDict

import ray
from langgraph.graph import END, START, StateGraph

import dynamo_ray
from dynamo_ray.langgraph import DynamoRaySaver

SIGHTS = ["Alfama", "Belém", "Sintra", "Cascais", "Évora", "Óbidos", "Porto", "Douro"]
THREAD = "trip to Portugal"
CONFIG = {"configurable": {"thread_id": THREAD}}


@ray.remote(num_cpus=0)
class Agent:
    def __init__(self, client: dynamo_ray.Client, name: str) -> None:
        # On Python 3.14, Ray loses the annotations of a `class` in the main program.
        # A real agent imports its state from a module.
        days = Annotated[list[list[str]], operator.add]  # [sight, the actor that chose it]
        Trip = TypedDict("Trip", {"plan": days})  # noqa: UP013

        def plan_a_day(trip: Trip) -> Trip:
            time.sleep(0.2)
            return {"plan": [[SIGHTS[len(trip["plan"])], name]]}

        builder = StateGraph(Trip).add_node(plan_a_day).add_edge(START, "plan_a_day")
        builder.add_conditional_edges(
            "plan_a_day", lambda trip: "plan_a_day" if len(trip["plan"]) < len(SIGHTS) else END
        )
        self.saver = DynamoRaySaver(client)
        self.graph = builder.compile(checkpointer=self.saver)

    def work(self, stall_after: int | None = None):
        """Start or continue the thread, and yield the plan after each step."""
        # The turn keeps other actors away. If its holder dies, it is free after `ttl_s`.
        with self.saver.turn(THREAD, ttl_s=5, wait_s=60):
            start = None if self.saver.get(CONFIG) else {"plan": []}
            for trip in self.graph.stream(start, CONFIG, stream_mode="values", durability="sync"):
                yield trip["plan"]
                if len(trip["plan"]) == stall_after:
                    time.sleep(60)  # like a slow call to a model


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        dynamo_ray.start("agents", nodes=3, data_dir=folder) as cluster,
        cluster.connect(timeout_s=10) as client,
    ):
        first = Agent.remote(client, "first actor")
        for plan in map(ray.get, first.work.remote(stall_after=5)):
            if len(plan) == 2:
                cluster.kill_node("n2")
                print("killed the storage node n2")
            if len(plan) == 5:
                ray.kill(first)
                print("killed the actor after 5 steps")
                break

        second = Agent.remote(client, "second actor")
        *_, plan = map(ray.get, second.work.remote())
        for day, (sight, actor) in enumerate(plan, 1):
            print(f"day {day}: {sight:8} planned by the {actor}")
        assert [sight for sight, _ in plan] == SIGHTS
        actors = {actor for _, actor in plan}
        print(f"each of the {len(plan)} steps is in the plan once, by {len(actors)} actors")


if __name__ == "__main__":
    main()
