"""Nothing that passes between Ray's machines shows a secret, or the key that seals it."""

import pickle
import subprocess
import sys
from collections import defaultdict
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
import ray
from cryptography.exceptions import InvalidTag
from ray.experimental import internal_kv

from dynamo_ray.actors import fleet
from dynamo_ray.actors.calls.sealing import Recipient, seal_for
from dynamo_ray.actors.ray_cluster import placement, scheduling
from dynamo_ray.actors.ray_state import current_secrets, key_holder, ray_key
from dynamo_ray.cluster import directory, rotating
from dynamo_ray.cluster.finding import on_disks
from dynamo_ray.cluster.starting import preparing
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.membership.membership import View
from dynamo_ray.errors import UnavailableError
from dynamo_ray.profiles.copies import Copy
from dynamo_ray.ray_adapter import ray_internals
from dynamo_ray.wire.keys import client_token

ARGUMENTS = StartArguments({}, 1, (), ())
SECRET, NEW_SECRET = b"the first secret".ljust(32), b"the second secret".ljust(32)


class Ray:
    """Runs calls at once in named processes, and keeps all that crosses a network in `seen`."""

    def __init__(self, patch):
        self.here, self.keys, self.store, self.seen = "worker", defaultdict(dict), {}, b""
        self.head_tasks, self.head_works, self._patch = 0, True, patch
        self.head_has_package = True
        patch.setattr(ray_key, "_known", self.keys[self.here])
        patch.setattr(scheduling, "is_on_head", lambda: self.here == "head")
        patch.setattr(scheduling, "task_in_turn", self._task)
        patch.setattr(scheduling, "helper", lambda *where: {})
        patch.setattr(scheduling, "bare_environment", dict)
        patch.setattr(scheduling, "create_actor", self._on_head)
        patch.setattr(internal_kv, "_internal_kv_get", self._get)
        patch.setattr(internal_kv, "_internal_kv_put", self._put)
        patch.setattr(ray_internals, "kv_get", self._get)
        patch.setattr(ray_internals, "kv_put", self._put)
        patch.setattr(ray_internals, "kv_list", lambda *_: [])
        patch.setattr(ray_key, "result_of", self._result)
        patch.setattr(ray, "wait", lambda calls, timeout: (calls[:1], calls[1:]))
        patch.setattr(ray, "cancel", lambda call: None)
        patch.setattr(ray, "kill", lambda actor: None)
        patch.setattr(placement, "do_on_each", lambda *call: [self.call("other", *call)])

    @contextmanager
    def at(self, process):
        before, self.here = self.here, process
        with self._patch.context() as patch:
            patch.setattr(ray_key, "_known", self.keys[process])
            yield
        self.here = before

    def call(self, process, function, *args):
        with self.at(process):
            result = function(*args)
        self.seen += pickle.dumps((args, result))
        return result

    def member(self, name):
        def remote(function, *args):
            return self.call(name, function, None, *args)

        return SimpleNamespace(__ray_call__=SimpleNamespace(remote=remote))

    def _task(self, function, where):
        self.head_tasks += 1
        works = self.head_works and self.head_has_package
        return SimpleNamespace(remote=lambda *x: works and self.call("head", function, *x))

    def _on_head(self, kind, options, args, environment):
        actor = ray.cloudpickle.loads(ray.cloudpickle.dumps(kind))(*args)

        def method(name):
            return SimpleNamespace(
                remote=lambda *x: self.head_works and self.call("head", getattr(actor, name), *x)
            )

        return SimpleNamespace(hello=method("hello"), hand_over=method("hand_over"))

    def _result(self, call):
        if call is False:
            raise ray.exceptions.RayError
        return call

    def _get(self, key, namespace):
        value = self.store.get((namespace, key))
        self.seen += (value or b"") * (self.here != "head")
        return value

    def _put(self, key, value, namespace, overwrite=True):
        self.seen += value * (self.here != "head")
        if overwrite or (namespace, key) not in self.store:
            self.store[namespace, key] = value


@pytest.fixture
def fake(monkeypatch):
    return Ray(monkeypatch)


@pytest.mark.parametrize("has_package", [True, False])
def test_processes_get_one_key_and_only_the_head_reads_it_from_the_store(fake, has_package):
    fake.head_has_package = has_package
    key = ray_key.get()
    for process in "head", "other":
        with fake.at(process):
            assert ray_key.get().open(key.seal(b"text")) == b"text"
    assert ray_key.get() is key and fake.head_tasks == 2
    assert key.id in fake.seen and key.raw not in fake.seen


def test_member_hands_the_key_over_while_the_head_runs_no_task(fake):
    with fake.at("n2"):
        key = ray_key.get()
    fake.head_works = False
    with pytest.raises(UnavailableError, match="runs tasks"):
        ray_key.get([fake.member("n1")])
    assert ray_key.get([fake.member("n1"), fake.member("n2")]).raw == key.raw
    assert key.raw not in fake.seen


def test_actor_on_the_head_needs_no_package_of_ours():
    pickled = ray.cloudpickle.dumps((key_holder.KeyHolder, ray_key._reader()))
    blocked = "import sys; sys.modules.update(dynamo_ray=None, cryptography=None)"
    code = (
        f"{blocked}; import pickle; kind, read = pickle.load(sys.stdin.buffer); kind(read).hello()"
    )
    subprocess.run([sys.executable, "-c", code], input=pickled, check=True)


def test_tunnel_agrees_on_a_fresh_secret_although_its_psk_is_public():
    holder, tunnel = key_holder.KeyHolder(lambda: SECRET), key_holder.Tunnel(is_server=True)
    answer = tunnel.shake(holder.hello())
    # RFC 8446, section 4.1.3: the extensions follow the ServerHello's session id and three bytes.
    at = 5 + 4 + 2 + 32
    at += 1 + answer[at] + 3 + 2
    extensions, end = set(), 5 + int.from_bytes(answer[3:5])
    while at < end:
        extensions.add(int.from_bytes(answer[at : at + 2]))
        at += 4 + int.from_bytes(answer[at + 2 : at + 4])
    assert 51 in extensions, "key_share"
    assert tunnel.decrypt(holder.hand_over(answer)) == SECRET


def test_process_that_moves_to_another_ray_takes_its_key(fake):
    first = ray_key.get()
    fake.store.clear()
    assert ray_key.get().raw != first.raw


def test_only_the_recipient_opens_what_is_sealed_for_it():
    me, other = Recipient(), Recipient()
    assert me.open(seal_for(me.public, b"text")) == b"text"
    with pytest.raises(InvalidTag):
        other.open(seal_for(me.public, b"text"))


def test_arguments_of_a_member_and_its_entry_on_the_roster_are_sealed(fake, monkeypatch):
    created = []
    monkeypatch.setattr(scheduling, "create_actor", lambda *call: created.append(call[2]) or "1")
    monkeypatch.setattr(ray_internals, "actor_id", str)
    info = fleet.ClusterInfo(ARGUMENTS.config("carts"), View(), [SECRET], environment={})
    fleet.creating.create(info, "coordinator", "c1", {}, info.member_spec(), "c1", "")
    assert b"carts" in fake.seen and SECRET not in fake.seen + pickle.dumps(created)
    with fake.at("c1"):
        assert fleet.cluster_info.opened(created[0][0], ray_key.get())["secrets"] == [SECRET]


def test_new_secret_and_its_token_reach_the_machines_sealed(fake, monkeypatch, tmp_path):
    config = preparing.create_or_read(tmp_path, "carts", ARGUMENTS).config

    def save_anywhere(folders, keep, *args):
        assert placement.do_on_each(keep, tmp_path, *args) == [True]

    monkeypatch.setattr(rotating, "save_anywhere", save_anywhere)
    monkeypatch.setattr(fleet.lookup, "survey", lambda name: (None, {}))
    monkeypatch.setattr(fleet.announcing, "announce_settings", lambda name: None)
    monkeypatch.setattr(fleet.registry, "some_members", lambda name: [fake.member("worker")])
    monkeypatch.setattr(rotating, "_wait_for_members", lambda *_: [])
    rotating._hand_out(config, [NEW_SECRET, SECRET])
    token = rotating._save_token(config, NEW_SECRET)
    assert directory.read_stored(tmp_path).secrets == [NEW_SECRET, SECRET]
    with fake.at("n1"):
        assert current_secrets.read(config.cluster_id, ray_key.get()) == [NEW_SECRET, SECRET]
    assert token == client_token(NEW_SECRET)
    assert not any(one in fake.seen for one in (SECRET, NEW_SECRET, token.encode()))


def test_shares_of_a_secret_leave_their_machine_sealed(fake, monkeypatch, tmp_path):
    found = on_disks.DiskReport(Copy({}, 1, 1, "m1", {"id": "0x5ec2e7"}), ["n1"], [])
    monkeypatch.setattr(on_disks, "report", lambda folder: found)
    assert on_disks._reports(tmp_path) == [found]
    assert b"m1" in fake.seen and b"5ec2e7" not in fake.seen
