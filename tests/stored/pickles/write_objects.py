"""Prints the public objects of the importable release as values of its codec `cloudpickle`.

Usage: python write_objects.py ADDRESS TOKEN CONFIG, with the release in PYTHONPATH. The first
arguments lead to a cluster of 0.11, which serves the clients of all earlier releases, and CONFIG is
that cluster's config as JSON. What a release lacks, or cannot pickle, is named on stderr.
"""

import asyncio
import base64
import collections
import dataclasses
import enum
import functools
import importlib
import inspect
import itertools
import json
import pkgutil
import sys
import types
import typing
import uuid

import pydantic

import dynamo_ray

address, token, config = sys.argv[1:]
where = {"address": address, "token": token}
client = dynamo_ray.connect(**where)
key = f"key:{uuid.uuid4()}"
values, numbers = {}, itertools.count(1)
PUBLIC = {name: getattr(dynamo_ray, name) for name in dynamo_ray.__all__}
if importlib.util.find_spec("dynamo_ray.langgraph"):
    import dynamo_ray.langgraph

    PUBLIC |= {name: getattr(dynamo_ray.langgraph, name) for name in dynamo_ray.langgraph.__all__}
if importlib.util.find_spec("dynamo_ray.testing"):
    import dynamo_ray.testing

    PUBLIC |= {name: getattr(dynamo_ray.testing, name) for name in dynamo_ray.testing.__all__}
# With these, a function that uses `dynamo_ray` refers to as many modules as it can.
for one in pkgutil.walk_packages(dynamo_ray.__path__, "dynamo_ray."):
    if one.name.startswith(("dynamo_ray.langgraph.", "dynamo_ray.first_seen", "dynamo_ray.rows")):
        importlib.import_module(one.name)


def store(name, make):
    try:
        value = make()
        data = dynamo_ray.codec("cloudpickle").encode(value)
    except Exception as error:
        print(f"no {name}: {error!r:.100}", file=sys.stderr)
    else:
        values[name] = {"pickle": base64.b64encode(data).decode(), "fields": fields_of(value)}


def fields_of(value):
    """Return the public fields of a record by name, nested, and anything else as its repr."""
    if isinstance(value, type):
        return repr(value)
    if dataclasses.is_dataclass(value) or hasattr(value, "_fields"):
        names = getattr(value, "_fields", None) or [one.name for one in dataclasses.fields(value)]
        return {name: fields_of(getattr(value, name)) for name in names if name[0] != "_"}
    return list(map(fields_of, value)) if isinstance(value, list | tuple) else repr(value)


def raised(call):
    try:
        call()
    except dynamo_ray.DynamoError as error:
        return error
    raise AssertionError("the call succeeded")


def example(hint):
    """Return a value of a type, for the results of calls that need Ray."""
    kind, args = typing.get_origin(hint) or hint, typing.get_args(hint)
    if kind in (typing.Union, types.UnionType):
        return example(args[0])
    if kind is typing.Literal:
        return args[0]
    if dataclasses.is_dataclass(kind) or hasattr(kind, "_fields"):
        hints = typing.get_type_hints(kind)
        return kind(**{name: example(hints[name]) for name in inspect.signature(kind).parameters})
    if issubclass(kind, enum.Enum):
        return next(iter(kind))
    if issubclass(kind, collections.abc.Mapping):
        return {example(args[0]): example(args[1])}
    if kind is tuple and ... not in args:
        return tuple(map(example, args))
    if args:
        return (tuple if inspect.isabstract(kind) else kind)([example(args[0])])
    n = next(numbers)  # so that swapped fields differ
    return {str: f"c{n}", bytes: b"c%d" % n, int: n, float: n + 0.5, bool: True}.get(kind)


def result_of(function):
    return example(eval(function.__annotations__["return"], inspect.unwrap(function).__globals__))


def cluster():
    module = sys.modules[dynamo_ray.Cluster.__module__]
    module = sys.modules[(getattr(module, "ClusterConfig", None) or module.Charter).__module__]
    read = getattr(module, "config_from", None) or module.charter_from
    return dynamo_ray.Cluster(read(json.loads(config)), [address], token, "/data/shop")


def traced():
    traces = []
    client.with_options(trace=traces.append).put(b"traced", b"milk")
    return traces[0]


def connected_async():
    async def connect():
        return await dynamo_ray.connect_async(**where)

    return asyncio.run(connect())


def module_user():
    def read(self):
        if self is not None:  # each of these names is or was a submodule
            return [
                *(self.client, self.blocking, self.found, self.config, self.session, self.rows),
                *(self.first_seen, self.crdt, self.redis, self.api, self.key, self.add_ons),
                *(self.langgraph, self.saver, self.store, self.errors, self.moved, self._compat),
            ]
        return dynamo_ray.Sibling(b"milk", 7)

    return read


def module_itself():
    return [dynamo_ray, dynamo_ray.errors, getattr(dynamo_ray, "langgraph", None)]


def subclass():
    class CartError(dynamo_ray.UnavailableError):
        pass

    return CartError


class Colour(enum.Enum):
    RED = "red"


class Size(typing.TypedDict):
    width: int


class Place(typing.NamedTuple):
    shelf: int


@dataclasses.dataclass
class Cart:
    items: list[str]
    colour: Colour
    size: Size
    place: Place
    pair: tuple[int, str]
    counts: dict[str, int]
    state: typing.Literal["open", "paid"]
    coupon: str | None = None


class Order(pydantic.BaseModel):
    number: int
    link: pydantic.AnyUrl | None = None


def array_codec():
    import numpy.typing

    return dynamo_ray.codec(numpy.typing.NDArray[numpy.float32])


class Upper:
    def encode(self, value):
        return value.upper().encode()

    def decode(self, data):
        return data.decode().lower()


def nested():
    objects = client.with_options(codec="cloudpickle")
    objects.put(f"{key}:nested", cluster().status())
    return objects.get(f"{key}:nested")


def used_saver():
    from langgraph.graph import START, StateGraph

    saver = PUBLIC["DynamoRaySaver"](client, prefix="chat")
    graph = StateGraph(Size).add_node("grow", lambda size: size).add_edge(START, "grow")
    graph.compile(checkpointer=saver).invoke({"width": 1}, {"configurable": {"thread_id": key}})
    return saver


def used_store():
    items = PUBLIC["DynamoRayStore"](client, prefix="chat")
    items.put(("users",), key, {"age": 36})
    return items


def in_graph_state(value, **options):
    from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer

    assert "DynamoRaySaver" in PUBLIC
    return JsonPlusSerializer(**options).dumps_typed(value)


for name, one in PUBLIC.items():
    if name not in ("CONCURRENT", "Resolver", "__version__"):
        store(f"name {name}", lambda one=one: one)

empty = client.put(key, b"[]").context
written = client.put(key, b'["milk"]', context=empty)
store("Written", lambda: written)
store("Found", lambda: client.get(key))
store("Found, decoded", lambda: client.with_options(codec="json").get(key))
store("Found, nested", nested)
client.put(key, b'["eggs"]', context=empty)
merging = dynamo_ray.connect(**where, resolver=dynamo_ray.union_of_sets, r=3)
store("Found, siblings", lambda: merging.get(key))
store("Sibling", lambda: dynamo_ray.Sibling(b"milk", 7))
store("ExactWritten", lambda: client.exact.put(key, b"milk"))
store("ExactFound", lambda: client.exact.get(key))
store("ConflictError", lambda: raised(lambda: client.get(key).value))
store("KeyTooLargeError", lambda: raised(lambda: client.get("k" * 70_000)))
store("BatchError", lambda: raised(lambda: client.put_many({"a": b"1", "b": bytes(5_000_000)})))
store("ConditionFailedError", lambda: raised(lambda: client.exact.put(key, b"", if_absent=True)))
store("ThreadBusyError", lambda: PUBLIC["ThreadBusyError"]("t1", "the thread is busy"))

store("Client", lambda: merging)
store("Client, codec", lambda: client.with_options(codec="json"))
store("Client.get", lambda: client.get)
store("AsyncClient", connected_async)
store("AsyncClient, lazy", lambda: dynamo_ray.async_client("shop"))
store("ExactKeys", lambda: client.exact)
store("ExactKeys.first_seen", lambda: client.exact.first_seen)
store("AsyncExactKeys", lambda: dynamo_ray.async_client("shop").exact)
store("Lock", lambda: client.exact.lock("lock"))
store("Range", lambda: client.keys("key:"))
for kind in "set", "dict", "flag":
    for prefix, connect in ("", lambda: client), ("Async", lambda: dynamo_ray.async_client("shop")):
        make = functools.partial(lambda k, c: getattr(c(), f"shared_{k}")(k), kind, connect)
        store(f"{prefix}Shared{kind.title()}", make)
store("SharedSet, field", lambda: client.shared_dict("dict").set("tags"))
store("DynamoRaySaver", used_saver)
store("DynamoRayStore", used_store)
store("Turn", lambda: PUBLIC["DynamoRaySaver"](client).turn("t1"))

store("Cluster", cluster)
store("Status", lambda: cluster().status())
store("Status, full", lambda: example(dynamo_ray.Status))
store("RedisStatus", lambda: example(dynamo_ray.RedisStatus))
store("Trace", traced)
store("Staleness", lambda: client.staleness(0.2))
store("Usage", lambda: client.usage("key:"))
store("Activity", lambda: client.activity(0.2))
for method in "restore", "scale_coordinators", "upgrade", "restart", "change_settings":
    store(f"result of {method}", lambda one=method: result_of(getattr(dynamo_ray.Cluster, one)))
store("result of problems", lambda: result_of(dynamo_ray.Status.problems.fget))
store("result of slow_members", lambda: result_of(dynamo_ray.Status.slow_members.fget))

for name in "bytes", "utf8", "json", "msgpack", "arrow", "cloudpickle", "objects":
    store(f"codec {name}", functools.partial(dynamo_ray.codec, name))
for kind in int, Cart, Order:
    store(f"codec {kind.__name__}", lambda kind=kind: (dynamo_ray.codec(kind), kind))
store("codec NDArray", array_codec)
store("codec Upper", lambda: dynamo_ray.codec(Upper()))

store("function that uses the package", module_user)
store("modules", module_itself)
store("subclass", subclass)
store("graph state", lambda: in_graph_state([example(dynamo_ray.Status), written, traced()]))
store(
    "graph state, pickled", lambda: in_graph_state(client.shared_set("set"), pickle_fallback=True)
)

print(json.dumps(values, indent=0))
