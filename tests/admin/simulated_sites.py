"""Simulated clusters to back up and to restore into, in which minutes take little time."""

from contextlib import contextmanager

from dynamo_ray.admin import backup
from dynamo_ray.admin.restore import ClusterInternals, restore
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.run import Run
from dynamo_ray.sim.workloads.clients import Worker
from dynamo_ray.wire.keys import client_credentials, client_token
from tests.admin.exact_backups import ignore


class Site:
    def __init__(self, run):
        self.cluster, self.wait, self.world = run.cluster, run.world.run, run.world
        self.worker = Worker(run.cluster, "operator")
        self.call(self.worker.connect())
        self.exact = self.worker.client.exact

    def call(self, work):
        return self.world.call(self.worker.process, work, 600)

    def get(self, key):
        return self.call(self.exact.get(key))

    def take(self, key):
        return self.call(self.exact.lock(key, ttl_s=600, wait_s=1).__aenter__())

    def release(self, lock):
        self.call(lock.__aexit__(None, None, None))  # raises if the lock was lost
        return lock.version

    def use(self, key):
        return self.release(self.take(key))

    def back_up(self, folder):
        token = client_credentials(client_token(self.cluster.secret))
        made = self.call(backup.create(self.worker.client.session, token, str(folder), "0", ignore))
        return backup.opened(f"{folder}/{made.name}")

    def restore(self, saved, config=None, **options):
        config = config or self.cluster.config
        inside = ClusterInternals(config, self.cluster.view(), [self.cluster.secret])
        return self.call(restore(inside, *saved, ignore, **options))

    def statuses(self):
        return [node.server.status() for node in self.cluster.nodes]

    def restart(self, down_s=0):
        for node in self.cluster.nodes:
            node.stop(power_loss=True)
        self.wait(down_s)
        for node in self.cluster.nodes:
            node.start()
        self.wait(2)


@contextmanager
def site(seed, after_s=1, **plan):
    with Run(seed, Plan(nodes=3, partitions=2, clients=0, timeout_ms=2000, **plan), ()) as run:
        run.begin()
        run.world.run(after_s)
        yield Site(run)
        assert not run.world.problems
