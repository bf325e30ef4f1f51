"""Which part of the source may import which. Extend these tables only on purpose.

A layer is named by its package or module below dynamo_ray, and a module belongs to the layer with
the longest matching name. The layers of add-ons are named without `add_ons.`. `dynamo_ray` is the
__init__ with the public names.
"""

from __future__ import annotations

# Layer -> the layers that it may import, besides itself.
LAYERS: dict[str, set[str]] = {
    "core": set(),
    "core.versions": {"core"},
    "core.membership": {"core"},
    "core.autoscaling": {"core", "core.membership"},
    "core.keeper": {"core", "core.membership", "core.autoscaling"},
    "core.messages": {"core", "core.versions", "core.membership"},
}
LAYERS["core.replica"] = LAYERS["core.exact"] = {"core.messages"} | LAYERS["core.messages"]
LAYERS["core.anti_entropy"] = {"core.replica", "core.exact"} | LAYERS["core.replica"]
LAYERS["core.handoff"] = LAYERS["core.tombstones"] = LAYERS["core.anti_entropy"]
LAYERS["core.transfer"] = LAYERS["core.exact_repair"] = {"core.anti_entropy"} | LAYERS[
    "core.anti_entropy"
]
LAYERS["core.node"] = {"core.exact_repair", "core.handoff", "core.tombstones", "core.transfer"}
LAYERS["core.node"] |= LAYERS["core.exact_repair"]
LAYERS["core.coordination"] = {"core.messages"} | LAYERS["core.messages"]
LAYERS["core.client"] = LAYERS["core.scan"] = LAYERS["core.coordination"]
LAYERS["core.metrics"] = {"core"}
LAYERS["add_ons.keys"] = set()
PURE = set(LAYERS)
LAYERS["add_ons"] = set()
BASE = PURE | {"errors", "errors.steps", "process.leftovers", "uris"}

GREEN, WORKER_THREAD, MEMORY = "process.green", "process.worker_thread", "process.memory"
RUNTIME, LAZY_IMPORTS = "process.runtime", "process.lazy_imports"
LEASES, MOUNTS = "process.leases", "process.mounts"
RAY_INTERNALS, RAY_OPTIONS = "ray_adapter.ray_internals", "ray_adapter.ray_options"
SYSTEM = {GREEN, WORKER_THREAD, MEMORY, "process.forks", "process.subprocesses"}
PROFILES = {"profiles", "profiles.restarts"}
# Each module of these packages is a layer, as is each package in core/.
DIVIDED = {"process", "ray_adapter"}
LAYERS |= {name: set() for name in (*DIVIDED, GREEN, MEMORY, LAZY_IMPORTS, RAY_OPTIONS)}
LAYERS["ray_adapter.setup_worker"] = set()  # a script
LAYERS |= {
    RUNTIME: SYSTEM,
    WORKER_THREAD: {GREEN},
    "process.subprocesses": {GREEN},
    "process.polling": set(),
    "process.service_port": set(),
    "process.import_hooks": set(),
    MOUNTS: set(),
    LEASES: {"core", MOUNTS},
    "process.forks": {RAY_INTERNALS},
    RAY_INTERNALS: {"errors"},
    "uris": set(),
    "process.leftovers": set(),
    "errors": {"uris"} | PURE,
    "errors.steps": {"errors"} | PURE,
    "resolvers": BASE,
    "codecs": BASE,
    "codecs.add_ons": {"resolvers"} | BASE,
    "profiles": {RAY_INTERNALS, LEASES} | BASE,
    "profiles.restarts": {"profiles"} | BASE,
    "native": BASE,
    "wire": {"native", RUNTIME, GREEN} | BASE,
    "storage": {"native", LEASES} | BASE,
    "server": {"native", "wire", "storage", RUNTIME, MEMORY, LEASES, MOUNTS, RAY_INTERNALS} | BASE,
    "actors": {"server", "wire", "storage", "process.polling", RAY_INTERNALS, RAY_OPTIONS}
    | {MOUNTS}
    | PROFILES
    | SYSTEM
    | BASE,
    "client": {"native", "wire", "codecs", "codecs.add_ons", "resolvers"}
    | {LAZY_IMPORTS, RUNTIME, RAY_INTERNALS}
    | SYSTEM
    | BASE,
    "sim.virtual": {"server", "client", "wire", "storage", "native", RUNTIME} | BASE,
    "sim.black_box": set(),
    "sim": {"sim.virtual", "admin", "server", "client", "wire", "storage", "native", RUNTIME}
    | {"sim.black_box"}
    | BASE,
    "rows.records": BASE,
    "rows": {"actors", "client", "codecs", "rows.records"} | BASE,
    "admin": {"client", "codecs.add_ons", "native", "wire", "storage", RUNTIME} | BASE,
    "monitor": {"admin", "client", "wire", "process.subprocesses"} | PROFILES | BASE,
    "cluster": {"admin", "client", "actors", "server", "wire", "storage", "profiles", "codecs"}
    | {"codecs.add_ons", "resolvers", "rows", LAZY_IMPORTS, GREEN, WORKER_THREAD, RAY_OPTIONS}
    | {"process.import_hooks", RAY_INTERNALS}
    | BASE,
    "testing": {
        "codecs",
        "cluster",
        "client",
        "server",
        "wire",
        "storage",
        "native",
        GREEN,
        LAZY_IMPORTS,
        RUNTIME,
        WORKER_THREAD,
    }
    | BASE,
    "dynamo_ray": {"admin", "client", "cluster", "codecs", "resolvers", LAZY_IMPORTS} | BASE,
    "cli": {"dynamo_ray", "admin", "client", "cluster", "codecs", "codecs.add_ons", "resolvers"}
    | {"native", "rows", "rows.records", "sim", "monitor", RAY_OPTIONS}
    | PROFILES
    | BASE,
}
for layer in "server", "monitor", "profiles":
    LAYERS[layer] |= {"process.service_port"}
LAYERS["cluster"] |= {"process.subprocesses"}

ADD_ONS = {"crdt", "first_seen", "langgraph", "redis"}
CRDT_FORMAT = {"crdt.logic", "crdt.encoding"}
SIMULATOR = {"sim"} | LAYERS["sim"]
LAYERS |= {
    "crdt.logic": {"core", "core.versions"},
    "crdt.encoding": {"crdt.logic"} | BASE,
    "crdt.payloads": {"resolvers"} | CRDT_FORMAT | BASE,
    "crdt.erasing": CRDT_FORMAT | BASE,
    "crdt.restoring": CRDT_FORMAT | BASE,
    "crdt": {"client", "crdt.payloads", RUNTIME} | CRDT_FORMAT | BASE,
    "crdt.sim": {"crdt", "crdt.payloads"} | CRDT_FORMAT | SIMULATOR,
    "first_seen.logic": LAYERS["core.coordination"] | {"core.client"},
    "first_seen": {"first_seen.logic", "client", RUNTIME, RAY_INTERNALS} | SYSTEM | BASE,
    "first_seen.server": {"first_seen.logic", "server", RUNTIME} | BASE,
    "first_seen.datasets": {"first_seen", "client", "cluster"} | BASE,
    "first_seen.sim": {"first_seen", "first_seen.logic"} | SIMULATOR,
    "langgraph": {"client", "codecs", RUNTIME} | BASE,
    "redis.logic": {"add_ons.keys", "core.client", "core.exact"} | LAYERS["core.exact"],
    "redis": {"redis.logic", "wire", RUNTIME} | BASE,
    "redis.port_setting": {"process.polling", RAY_INTERNALS},
    "redis.port": {"redis", "redis.port_setting", "server", "wire", RUNTIME}
    | {"process.service_port"}
    | BASE,
    "redis.admin.status": BASE,
    "redis.admin": {"redis.admin.status", "redis.port_setting"}
    | {"actors", "admin", "client", "cluster", "profiles", "wire"}
    | BASE,
    "redis.sim": {"redis.logic"} | SIMULATOR,
}

# The only places where the store knows add-ons -> the layers of add-ons that each may import.
REGISTRATIONS = {
    "dynamo_ray/add_ons/keys.py": {"first_seen.logic"},
    "dynamo_ray/codecs/add_ons.py": {"crdt.logic", "crdt.payloads"},
    "dynamo_ray/client/add_ons.py": {"crdt", "first_seen", "redis.logic", "rows.records"},
    "dynamo_ray/server/coordinator/add_ons.py": {"first_seen.server", "redis.port"},
    "dynamo_ray/server/node/add_ons.py": {"crdt.erasing"},
    "dynamo_ray/admin/add_ons.py": {"crdt.logic", "crdt.restoring", "first_seen.logic"}
    | {"redis.admin.status", "redis.logic", "rows.records"},
    "dynamo_ray/cluster/add_ons.py": {"redis.admin"},
    "dynamo_ray/sim/add_ons.py": {"crdt.sim", "first_seen.sim", "redis.sim"},
    "dynamo_ray/__init__.py": {"crdt", "crdt.payloads", "first_seen.datasets"}
    | {"redis.admin", "redis.admin.status"},
    "cli/add_ons/redis_port.py": {"redis.admin", "redis.admin.status"},
    "cli/add_ons/redis_databases.py": {"redis.logic"},
    "cli/add_ons/shared.py": {"crdt.logic", "crdt.payloads"},
}

# Third-party package -> the layers that may import it. Unlisted packages are forbidden.
EXTERNAL: dict[str, set[str]] = {
    "ray": {"actors"},
    "pyarrow": {"rows", "storage", "codecs", "cli", "cluster", "actors", "first_seen.datasets"}
    | {"testing"},
    "msgpack": {"wire", "server", "actors", "codecs", "storage", "sim", "client", "langgraph"}
    | {"redis", "crdt", "crdt.encoding", "crdt.payloads", "cli", "admin"},
    "langgraph": {"langgraph"},
    "langchain_core": {"langgraph"},
    "hatchling": {"native"},  # only to build a wheel
    "setuptools": {"native"},
    "cloudpickle": {"codecs"},
    "numpy": {"rows", "codecs"},
    "pydantic": {"codecs"},
    "torch": {"codecs"},
    "greenlet": {"sim.virtual"},
    "lupa": {"redis"},
    "uvloop": {"wire", "client", "cluster", "testing"},
    "pytest": {"testing"},  # only in the plugin, which pytest loads
    "typer": {"cli"},
    "rich": {"cli"},
    "aiohttp": {"monitor"},
    "cryptography": {"actors"},
}


def layer_of(name: str) -> str | None:
    """Return the layer that an absolute import name belongs to, or None if it is external."""
    first, *rest = name.split(".")
    if first in {"cli", "dynamo_ray_cli"}:
        return "cli"
    if first != "dynamo_ray":
        return None
    if rest[:1] == ["add_ons"] and {*rest[1:2]} & {*ADD_ONS, "rows"}:
        rest = rest[1:]
    prefixes = (".".join(rest[:count]) for count in range(len(rest), 0, -1))
    return next((one for one in prefixes if one in LAYERS), "dynamo_ray")


def add_on_of(layer: str | None) -> str | None:
    package = str(layer).split(".")[0]
    return package if package in ADD_ONS else None
