"""A simulated client that a test calls step by step, and faults on the way of its messages."""

import pytest

from dynamo_ray.sim.workloads.clients import Worker

PATHS = pytest.mark.parametrize("native", [True, False], ids=["C", "Python"])


class Program:
    """A client with strict calls, which are methods of this class too."""

    def __init__(self, run, name, coordinator=None, is_embedded=False):
        self.world, self.name, self.worker = run.world, name, Worker(run.cluster, name)
        self.worker.is_embedded = is_embedded
        self.world.call(self.worker.process, self.worker.connect())
        self.client = self.worker.client.with_options(strict=True)
        for other in run.cluster.coordinators if coordinator else ():
            if other is not coordinator:
                cut(run, self, other)
        self.warm_up()

    def warm_up(self):
        """Write another key, so that the first owner is quick and hedging knows the latency."""
        for _ in range(20):
            self.put(self.name, b"v")
            self.world.run(0.05)

    def __getattr__(self, method):
        return lambda *args, **options: self.result(self.start(method, *args, **options))

    def start(self, method, *args, **options):
        async def call():
            return await getattr(self.client, method)(*args, **options)

        return self.world.start(self.worker.process, call())

    def result(self, task):
        self.world.run(30, task.done)
        return task.result()

    def values(self, key="k", **options):
        return self.get(key, **options).values


def cut(run, one, other):
    run.cluster.network.cut(one.name, other.name)
    run.cluster.network.cut(other.name, one.name)


def hold(host, receiver):
    """Delay what `host` sends to the node `receiver`. Return the function that ends the delay."""
    link = host.server.peers[receiver.id].connection._transport.other
    link.pause_reading()
    return lambda: receiver.call_inside(link.resume_reading)


def when_sent(run, message, action, *args):
    """Run `action` just after the next message of this type has left, before it arrives."""

    def on_message(sender, receiver, frame):
        if frame.kind == message.KIND:
            run.cluster.on_message = None
            run.world.next(action, *args)

    run.cluster.on_message = on_message
