"""The interfaces of shared sets, dicts and flags, with a blocking client over real sockets."""

import asyncio
import copy
import enum
import operator
import pickle
import random
from collections.abc import MutableMapping, MutableSet
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import numpy as np
import pytest

import dynamo_ray
from dynamo_ray import BadRequestError, BatchError, WrongTypeError, shared_contents
from dynamo_ray.add_ons.crdt import guard
from tests.support.loopback import Threaded

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Threaded(tmp_path_factory.mktemp("shared"), nodes=3, coordinators=1) as threaded:
        yield threaded


@pytest.fixture
def connect(cluster):
    clients = []

    def connect():
        clients.append(dynamo_ray.connect(address=cluster.address, token=cluster.cluster.token))
        return clients[-1]

    yield connect
    for client in clients:
        client.close()


@pytest.fixture
def client(connect):
    return connect()


@pytest.fixture
def key(request):
    return request.node.name


def outcome(operation, target):
    try:
        result = operation(target)
    except KeyError as error:
        return KeyError, error.args
    return None if result is target else result


def test_changes_of_many_threads_are_combined_and_keep_their_order(client, key):
    requests = []
    shared = client.with_options(trace=requests.append).shared_set(key)

    def work(number):
        shared.update([number, -number])
        shared.remove(-number)

    with ThreadPoolExecutor(50) as pool:
        list(pool.map(work, range(1, 501), timeout=50))
    assert shared.read() == set(range(1, 501))
    assert len(requests) < 2000  # two for each change, if none were combined


def test_set_behaves_like_a_python_set(client, key):
    shared, model, rng = client.shared_set(key), set(), random.Random(1)
    assert isinstance(shared, MutableSet)
    items = ["a", "b", b"a", 0, 1, -(2**63), "", "é"]
    with_item = ["add", "discard", "remove", "__contains__"]
    with_set = """update difference_update intersection_update symmetric_difference_update __ior__
        __isub__ __iand__ __ixor__ __eq__ __ne__ __le__ __lt__ __ge__ __gt__ __or__ __and__ __sub__
        __xor__ __rsub__ union intersection difference symmetric_difference issubset issuperset
        isdisjoint""".split()
    calls = [(name, [rng.choice(items)]) for name in with_item * 12]
    calls += [(name, [set(rng.sample(items, rng.randrange(6)))]) for name in with_set * 4]
    calls += [("clear", []), ("__len__", []), ("copy", [])] * 3
    rng.shuffle(calls)
    for name, arguments in calls:

        def call(target, name=name, arguments=arguments):
            return getattr(target, name)(*arguments)

        assert outcome(call, shared) == outcome(call, model), (name, arguments)
        assert set(shared) == model and bool(shared) == bool(model)


def test_dict_behaves_like_a_python_dict(client, key):
    shared, model, rng = client.shared_dict(key), {}, random.Random(2)
    assert isinstance(shared, MutableMapping)
    values = [None, True, 1.5, "x", b"y", [1, [2]], {"a": {1: 2}}, set(), {"t", 3}]
    for _ in range(150):
        field, value = rng.choice("abc"), rng.choice(values)
        name, *arguments = rng.choice(
            [
                *[("__setitem__", field, value)] * 3,
                ("update", {field: value, "d": 1}),
                ("update", [(field, value)]),
                ("__ior__", {field: value}),
                ("setdefault", field, value),
                ("__getitem__", field),
                ("__delitem__", field),
                ("__contains__", field),
                ("get", field, 7),
                ("pop", field),
                ("pop", field, None),
                ("__or__", {"z": 1}),
                ("__len__",),
                ("copy",),
                ("clear",),
            ]
        )

        def call(target, name=name, arguments=arguments):
            return getattr(target, name)(*arguments)

        assert outcome(call, shared) == outcome(call, model), (name, arguments)
        assert shared == model and dict(shared.items()) == model


def test_shared_flag_is_set_and_cleared_like_a_threading_event(client, key):
    flag = client.shared_flag(key)
    assert not flag.is_set() and not flag
    flag.set()
    flag.set()
    assert flag.is_set() and flag
    flag.clear()
    assert not flag.is_set()


def test_set_nested_in_a_shared_dict_supports_adding_and_removing_items(client, key):
    user = client.shared_dict(key)
    user.update(name="Ada", tags="not a set yet")
    tags = user.set("tags")
    with pytest.raises(WrongTypeError, match="'tags' holds no set"):
        tags.read()
    tags.update(["new", "admin"])
    tags.discard("new")
    assert user == {"name": "Ada", "tags": {"admin"}}
    tags.clear()
    assert user["tags"] == set(), "the value that the set has replaced does not return"
    del user["tags"]
    assert list(user) == ["name"]
    with pytest.raises(TypeError, match="remove the field"):
        tags.delete_key()


def test_shared_set_can_be_used_in_set_union_and_difference_and_as_a_value_in_a_shared_dict(
    client, key
):
    one, other = client.shared_set(key), client.shared_set(key + "2")
    user = client.shared_dict(key + "3")
    one.update(item for item in "ab" if item not in other)  # the generator uses the client
    other |= one
    user["both"] = other
    assert one == other and {"a", "b"} == one and user == {"both": {"a", "b"}}
    one -= one
    assert not one


def test_crdt_treats_items_of_unsupported_types_as_absent(client, key):
    cart, user = client.shared_set(key), client.shared_dict(key + "2")
    cart.add("a")
    cart.discard(1.5)
    assert None not in cart and 5 not in user and cart == {"a"}


def test_subclasses_and_numpy_integers_are_stored_as_plain_items(client, key):
    cart = client.shared_set(key)
    cart.update([enum.StrEnum("Fruit", ["pear"]).pear, np.int64(3), np.str_("fig")])
    assert sorted(map(repr, cart)) == ["'fig'", "'pear'", "3"]


@pytest.mark.parametrize("item", [1.5, True, None, ("a", "b"), ["a"], 2**64, "\ud800"], ids=ascii)
def test_set_update_with_one_invalid_item_raises_and_stores_nothing(client, key, item):
    with pytest.raises(BadRequestError):
        client.shared_set(key).update(["fine", item])
    assert not client.get(key).found


@pytest.mark.parametrize(
    "fields",
    [{1: 1}, {"a": object()}, {"a": {(1, 2): 3}}, {"a": [{1}]}, {"a": 2**64}, {"a": {1.5}}],
)
def test_dict_update_with_one_invalid_field_raises_and_stores_nothing(client, key, fields):
    with pytest.raises(WrongTypeError):
        client.shared_dict(key).update({"fine": 1} | fields)
    assert not client.get(key).found


def test_shared_set_and_shared_dict_refuse_to_pop_an_arbitrary_item(client, key):
    for pop in (client.shared_set(key).pop, client.shared_dict(key).popitem):
        with pytest.raises(TypeError, match="two programs could pop the same"):
            pop()


def test_reading_or_removing_creates_no_key(client, key):
    cart = client.shared_set(key)
    cart.discard("a")
    cart.clear()
    cart.update([])
    assert not cart and not client.get(key).found


def test_shared_value_can_be_pickled_for_a_task(client, key):
    pickle.loads(pickle.dumps(client.shared_dict(key).set("tags"))).add("a")
    assert client.shared_dict(key) == {"tags": {"a"}}


def test_get_of_a_crdt_merges_all_siblings_even_with_a_last_write_wins_resolver(client, key):
    for item in "abc":
        client.shared_set(key).add(item)
    found = client.with_options(resolver=dynamo_ray.last_write_wins).get(key)
    assert len(found.values) > 1
    assert shared_contents(found.value) == shared_contents(client.get(key).value) == set("abc")
    assert shared_contents(b"plain") is None and shared_contents(None) is None


def test_value_can_be_copied_to_another_key(client, key):
    user, copy = client.shared_dict(key), client.shared_dict(key + "2")
    user.update(a=1, b=2)
    user.set("tags").add("x")
    client.put(key + "2", client.get(key).value)
    del copy["a"]
    copy.set("tags").add("y")
    assert copy == {"b": 2, "tags": {"x", "y"}} and user == {"a": 1, "b": 2, "tags": {"x"}}


def test_opening_a_key_as_the_wrong_type_raises_an_error_naming_the_right_method(client, key):
    client.shared_dict(key)["a"] = 1
    with pytest.raises(WrongTypeError, match="open it with shared_dict"):
        client.shared_set(key).read()
    with pytest.raises(WrongTypeError, match="open it with shared_dict"):
        client.shared_flag(key).clear()
    client.shared_set(key).add("a")  # reads nothing, so it cannot be refused
    client.shared_set(key).clear()
    assert client.shared_dict(key) == {"a": 1}


def test_using_an_ordinary_value_as_a_crdt_fails_and_leaves_it_readable(client, key):
    client.put(key, b"plain")
    with pytest.raises(WrongTypeError, match="holds the plain value b'plain'"):
        client.shared_dict(key)["a"] = 1
    assert client.get(key).value == b"plain"
    client.shared_dict(key).delete_key()
    client.shared_dict(key)["a"] = 1
    assert client.shared_dict(key) == {"a": 1}


def test_put_repairs_a_plain_key_to_which_a_set_item_was_added_by_mistake(client, key):
    client.put(key, b"plain")
    client.shared_set(key).add("mistake")
    client.put(key, b"plain")
    assert client.get(key).values == (b"plain",)


def test_set_add_of_an_oversized_item_fails_without_creating_the_key(client, key):
    with pytest.raises(dynamo_ray.ValueTooLargeError, match="so large a collection"):
        client.shared_set(key).add("x" * 2**20)
    assert not client.get(key).found


def test_ordinary_write_to_a_crdt_fails_with_an_error_naming_the_right_method(client, connect, key):
    cart = client.shared_set(key)
    cart.add("milk")
    for _ in range(3):  # later calls would take the fast path
        with pytest.raises(WrongTypeError, match="change it through shared_set"):
            client.with_options(w=3).put(key, b"plain")
        with pytest.raises(WrongTypeError, match=r"empty it with clear\(\)"):
            client.delete(key)
        client.get(key)
    for call in (
        lambda: client.put_many({key: b"plain", key + "2": b"plain"}),
        lambda: client.delete_many([key.encode(), key + "2"]),
    ):
        with pytest.raises(BatchError, match="holds a shared set") as caught:
            call()
        assert list(caught.value.results) == [key + "2"]
    with pytest.raises(WrongTypeError, match="change it through shared_set"):
        connect().update(key, lambda value: b"plain")
    assert cart == {"milk"}


def test_key_accepts_an_ordinary_put_after_its_crdt_is_deleted(client, connect, key):
    client.shared_set(key).add("milk")
    connect().shared_set(key).delete_key()
    client.put(key, b"plain")
    assert client.get(key).value == b"plain"


def test_client_remembers_only_the_most_recent_keys_that_it_opened_as_crdts(monkeypatch):
    monkeypatch.setattr(guard, "MAX_KEYS", 2)
    opened = guard.OpenedKeys()
    for key in (b"a", b"b", b"a", b"c"):
        opened.add(key)
    assert list(opened) == [b"a", b"c"]


def test_set_from_setdefault_stores_its_changes(client, key):
    groups = client.shared_dict(key)
    for field, item in ("admins", "ada"), ("guests", "bob"), ("admins", "cy"):
        groups.setdefault(field, set()).add(item)
    guests = groups.setdefault("guests", set())
    guests |= {"eve"}
    assert groups == {"admins": {"ada", "cy"}, "guests": {"bob", "eve"}}


@pytest.mark.parametrize(
    "default, change, result",
    [
        ({"a"}, lambda other: other.set("f").add("b"), {"a", "b"}),
        ("default", lambda other: other.update(f="assigned"), "assigned"),
        ("later", lambda other: other.setdefault("f", "earlier"), "earlier"),
    ],
)
def test_default_replaces_no_change_that_follows_its_read(
    client, key, monkeypatch, default, change, result
):
    look_up = dynamo_ray.AsyncSharedDict._look_up

    async def overtaken(self, field):
        value = await look_up(self, field)
        monkeypatch.undo()
        await asyncio.to_thread(change, client.shared_dict(key))
        await asyncio.sleep(0.005)
        return value

    monkeypatch.setattr(dynamo_ray.AsyncSharedDict, "_look_up", overtaken)
    (shared := client.shared_dict(key)).setdefault("f", default)
    assert shared["f"] == result
    del shared["f"]
    assert not shared


@pytest.mark.parametrize("value", [[2, [1], {"a": []}], {0: {"b": []}, 1: [1]}], ids=type)
def test_no_list_or_dict_of_a_lookup_takes_a_change_that_would_be_lost(cluster, client, key, value):
    async def get():
        where = {"address": cluster.address, "token": cluster.cluster.token}
        async with await dynamo_ray.connect_async(**where) as other:
            return await other.shared_dict(key).get("f")

    def check(found, plain):
        assert found == plain
        for name in {*dir(plain)} - {"__class__", "__init__", "__delattr__"}:
            for arguments in (), (0,), (2,), ([(5, 5)],), (0, 5):
                changed = copy.deepcopy(plain)
                with suppress(TypeError, ValueError, LookupError, AttributeError):
                    getattr(changed, name)(*arguments)
                if changed != plain:
                    with suppress(TypeError):
                        assert getattr(found, name)(*arguments) is not found
                    assert found == plain, name
        for at in plain if isinstance(plain, dict) else range(len(plain)):
            if isinstance(plain[at], list | dict):
                check(found[at], plain[at])

    shared = client.shared_dict(key)
    first, again = shared.setdefault("f", value), shared.setdefault("f", None)
    lookups = shared["f"], shared.get("f"), *shared.values(), dict(shared.items())["f"]
    for found in first, again, *lookups, asyncio.run(get()):
        check(found, value)
        with pytest.raises(TypeError, match="assign that to the field"):
            found.clear()
    with pytest.raises(TypeError):
        (operator.iadd if isinstance(value, list) else operator.ior)(first, value)


def test_list_or_dict_is_changed_by_assigning_a_copy(client, key):
    shared = client.shared_dict(key)
    shared.update(log=[[1]], options={"a": []})
    shared["log"] += [2]
    shared["options"] |= {"b": 1}
    for copied in lambda one: one.copy(), copy.deepcopy, lambda x: pickle.loads(pickle.dumps(x)):
        (log := copied(shared["log"]))[0].append(0)
        shared["log"] = log
    shared["same"] = shared["options"]
    shared.get("missing", []).append(1)
    shared.read()["log"].append("local")
    assert shared["log"] == [[1, 0, 0, 0], 2] and shared.pop("same") == {"a": [], "b": 1}
