"""The arguments of `start`: their validation, and the cluster config that they describe."""

import os
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from dynamo_ray.actors.ports import is_loopback, port_range
from dynamo_ray.cluster.arguments import (
    plain_dict,
    plain_list,
    plain_number,
    plain_text,
    whole_number,
    wrong_type_text,
)
from dynamo_ray.cluster.starting.start_rules import APPLIED, mismatch, options_that_are
from dynamo_ray.core.autoscaling.setting import REPLACE_AFTER_S
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.machines import (
    CORES,
    MACHINE,
    ZONE,
    Machine,
    assign_machines,
    local_node_count,
    partitions_for,
    zone_from,
)
from dynamo_ray.core.membership.pool import PoolError, pool_names
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.node.memory_limit import MemoryLimit
from dynamo_ray.core.setting_changes import (
    FIXED,
    changed,
    differences,
    flat,
    weakenings,
    with_values,
)
from dynamo_ray.core.settings import Settings, SettingsError
from dynamo_ray.errors import BadRequestError, WrongTypeError
from dynamo_ray.server.host import cores
from dynamo_ray.wire.tls.certificates import RAY
from dynamo_ray.wire.tls.encryption import SECRET

NODES = 5
MIN_MEMORY = 128 * 2**20
OFF = "off"
ENCRYPTIONS = f'"{SECRET}", "{RAY}", "{OFF}", or the path of a folder with certificates'
MIN_REPLACE_S, MAX_REPLACE_S = 10, 30 * 86_400
CANNOT_FOLLOW = (
    "a cluster on one machine cannot follow Ray's machines; start it with --spread in a Ray"
    " cluster of several machines, or omit --follow-machines and --max-machines"
)
IN_CLEAR = f"--encrypt {OFF}, which lets values and tokens cross the network in clear text"
PORTS = f'a number from 1 to 65535, or "{OFF}"'


@dataclass(frozen=True, slots=True)
class StartArguments:
    """The arguments of one call of `start` that describe the cluster.

    Most fields have the name and meaning of an argument of `start`, and `settings` holds the
    cluster's settings, such as N, R and W. None or an empty value means that the argument was not
    given, so that a default or the value of an existing cluster applies. `plain` validates the
    arguments.
    """

    settings: dict[str, Any]
    nodes: int | None
    zones: Sequence[str]
    weights: Sequence[float]
    machines: Sequence[Machine] = ()
    node_memory: str = ""
    nodes_per_machine: int | str | None = None
    encrypt: str = ""
    redis_port: int | str | None = None  # a number, OFF, or None if it was not given
    spread: bool = False
    follow_machines: float | None = None  # seconds until a replacement, or 0 for off
    ports: str = ""  # a range, OFF, or "" if it was not given
    max_machines: int | None = None
    spot: bool | None = None
    keeps_size: bool = False  # `spread` was given, even if labels have made it needless
    coordinators: Sequence[str] = ()  # their names, if a number was given
    enters_network: bool = (
        False  # this start takes the cluster beyond loopback, or to more machines
    )

    @property
    def is_empty(self) -> bool:
        nothing = StartArguments({}, None, (), ()).plain()
        return replace(self, settings=flat(self.settings)) == nothing

    @property
    def adjusts(self) -> bool:
        """Whether an option other than `spread` is given that changes a running cluster."""
        options = {*options_that_are(APPLIED)} - {"spread"}
        return any(getattr(self, one) not in (None, ()) for one in options)

    @property
    def autoscaling(self) -> tuple[float | None, int | None, bool | None]:
        return self.follow_machines, self.max_machines, self.spot

    @property
    def changes_autoscaling(self) -> bool:
        return any(one is not None for one in self.autoscaling)

    def plain(self) -> StartArguments:
        """Validate these arguments of `start`, and return a copy that uses only built-in types."""
        check_memory(self.node_memory)
        check_encrypt(self.encrypt)
        nodes = None if self.nodes is None else whole_number("nodes", self.nodes)
        return replace(
            self,
            settings=plain_settings(self.settings),
            nodes=nodes,
            ports=plain_range(self.ports),
            zones=plain_list("zones", self.zones, 'a list of names, as ["a", "b"]', plain_text),
            weights=plain_list("weights", self.weights, "a list of numbers", plain_number),
            nodes_per_machine=self._plain_nodes_per_machine(),
            redis_port=None if self.redis_port is None else plain_port(self.redis_port) or OFF,
            follow_machines=plain_follow_machines(self.follow_machines),
            max_machines=self._plain_max_machines(),
            keeps_size=self.keeps_size or self.spread,
        )

    def _plain_max_machines(self) -> int | None:
        if self.max_machines is None:
            return None
        if self.follow_machines is not None and not self.follow_machines:
            raise SettingsError("max_machines has no effect with follow_machines off; omit one")
        most = whole_number("max_machines", self.max_machines)
        if most < 1:
            raise SettingsError(f"max_machines is {most}; give at least the number of copies")
        return most

    def _plain_nodes_per_machine(self) -> int | str | None:
        given = self.nodes_per_machine
        if given is None or (isinstance(given, str) and given == CORES):
            return given
        if self.nodes is not None:
            raise SettingsError("nodes and nodes_per_machine cannot be combined; give only one")
        count = whole_number("nodes_per_machine", given, f"a whole number, or {CORES!r}")
        if count < 1:
            raise SettingsError(f"nodes_per_machine is {count}; give at least 1")
        return count

    @property
    def copies(self) -> int:
        usual = Settings().n
        nodes = usual if self.nodes is None else max(1, self.nodes)
        return int(self.settings.get("n", min(usual, nodes)))

    def config(self, name: str) -> ClusterConfig:
        """Build a new cluster's config from these arguments. Raises SettingsError if invalid."""
        usual, copies = Settings(), self.copies
        quorums = {"n": copies, "r": min(usual.r, copies), "w": min(usual.w, copies)}
        settings = with_values(usual, quorums | self.settings)
        if self.machines and "partitions" not in self.settings:
            partitions = partitions_for(self.nodes or 1, settings.partitions, len(self.machines))
            settings = replace(settings, partitions=partitions)
        most = settings.partitions * settings.n
        for what, given in (("nodes", self.nodes), ("nodes_per_machine", self.nodes_per_machine)):
            if isinstance(given, int) and given > most:
                raise SettingsError(
                    f"{what} is {given:,}, but there are only {most} partition copies to"
                    f" distribute ({settings.partitions} partitions times n={settings.n}), so some"
                    " nodes would hold no data; use fewer nodes or more partitions"
                )
        places = self._places(settings.n)
        count = len(places)
        per_machine = "" if self.nodes_per_machine is None else str(self.nodes_per_machine)
        if "partitions" not in self.settings:
            settings = replace(settings, partitions=partitions_for(count, settings.partitions))
        if self.weights and len(self.weights) != count:
            raise SettingsError(
                f"there are {len(self.weights)} weights for {count} nodes; give one per node"
            )
        members = tuple(
            Member(os.urandom(8), f"n{i}", zone, weight, machine)
            for i, ((zone, machine), weight) in enumerate(
                zip(places, self.weights or [1] * count, strict=True), 1
            )
        )
        return ClusterConfig(os.urandom(16), name, settings, members, per_machine)

    def _places(self, copies: int) -> list[tuple[str, str]]:
        """Return (zone, machine) for each node. Raises SettingsError if there are too few nodes."""
        self.check_can_follow(bool(self.machines))
        check_max_machines(self.max_machines, copies)
        if self.spread and len(self.machines) < copies:
            raise SettingsError(
                f"each key needs n={copies} copies on separate machines, but --spread found"
                f" {len(self.machines)} with a disk of its own; give the address of a Ray cluster"
                " with more machines (--ray-address), allow spot workers (--spot), lower n, or omit"
                " --spread"
            )
        if self.machines:
            if self.zones:
                raise SettingsError(
                    f"the zones option cannot be used when Ray nodes have the label {MACHINE}, or"
                    f" with --spread; omit it, and set the label {ZONE} on each Ray node instead"
                )
            machines = assign_machines(
                self.machines[: self.max_machines], self.nodes, copies, self.nodes_per_machine or 1
            )
            return [(machine.zone, machine.name) for machine in machines]
        count = NODES if self.nodes is None else self.nodes
        if self.nodes_per_machine is not None:
            count = local_node_count(cores(), copies, self.nodes_per_machine)
        if count < copies:
            raise SettingsError(
                f"n is {copies} (copies per key), but there are only {count} nodes; use more nodes"
                " or a smaller n"
            )
        return [(zone, "") for zone in self._zones(count)]

    def check_can_follow(self, has_machines: bool) -> None:
        if (self.follow_machines or self.max_machines) and not (has_machines or self.spread):
            raise SettingsError(CANNOT_FOLLOW)

    def check(self, config: ClusterConfig, nodes: Sequence[Member] = ()) -> list[str]:
        """Raise SettingsError if an argument differs from a running cluster with these `nodes`.

        Returns a warning for each argument that describes only the cluster's first nodes.
        """
        check_max_machines(self.max_machines, config.settings.n)
        ordered = sorted(nodes, key=lambda one: (len(one.name), one.name))  # n9 before n10
        first, warnings = self._differing(config, config.members), []
        for what, values in self._differing(config, ordered or config.members).items():
            warnings.append(mismatch(config.name, what, *values))
            if what in first:
                raise SettingsError(warnings[-1])
        changes = differences(config.settings, changed(config.settings, self.settings))
        for name in sorted(changes.keys() & flat(self.settings).keys()):
            raise SettingsError(mismatch(config.name, name, *changes[name]))
        return warnings

    def applied_to(self, config: ClusterConfig) -> ClusterConfig:
        """Return `config` updated with these arguments. Forbidden changes raise SettingsError."""
        check_max_machines(self.max_machines, config.settings.n)
        for what, values in self._differing(config, config.members).items():
            raise SettingsError(mismatch(config.name, what, *values, verb="was created"))
        settings = changed(config.settings, self.settings)
        # The arguments may come from a script that is older than the last change.
        if weaker := "; ".join(weakenings(config.settings, settings)):
            raise SettingsError(
                f"{weaker}; start cluster {config.name!r} without that option, and if you do want"
                " the change, make it with `dynamo-ray settings --force`"
            )
        return config.with_settings(settings)

    def _differing(
        self, config: ClusterConfig, members: Sequence[Member]
    ) -> dict[str, tuple[Any, Any]]:
        pairs = self._pairs(config, members)
        return {what: (actual, given) for what, given, actual in pairs if given != actual}

    def _pairs(
        self, config: ClusterConfig, members: Sequence[Member]
    ) -> Iterator[tuple[str, Any, Any]]:
        if self.nodes is not None:
            yield "nodes", self.nodes, len(members)
        per_machine = str(self.nodes_per_machine or "")
        if per_machine not in ("", config.nodes_per_machine):  # "cores" was resolved at creation
            counts = sorted({*Counter(member.machine for member in members).values()})
            yield "nodes_per_machine", per_machine, " and ".join(map(str, counts))
        if self.zones:
            yield "zones", self._zones(len(members)), [member.zone.strip() for member in members]
        if self.weights:
            yield "weights", list(self.weights), [member.weight for member in members]
        for name, given in self.settings.items():
            if name in FIXED:
                yield name, given, getattr(config.settings, name)

    def encrypted(self, before: str) -> str:
        """Return the encryption mode to use, or "" for none. `before` is the cluster's old one."""
        if self.encrypt:
            return encryption_mode(self.encrypt)
        return before or (SECRET if self.enters_network else "")

    def redis(self, before: int | None) -> int | None:
        """Return the Redis port to use, or None for off. The default is the old port, `before`."""
        return before if self.redis_port is None else plain_port(self.redis_port)

    def member_ports(self, before: str) -> str:
        """Return the members' port range, or "" for any port. The default is the old range."""
        return "" if self.ports == OFF else self.ports or before

    def check_redis_port(self, port: int | None, ports: str) -> None:
        """Refuse a Redis port in the members' range. `port` and `ports` are the old values."""
        port, ports = self.redis(port), self.member_ports(ports)
        if (self.ports or self.redis_port) and port in port_range(ports):
            raise SettingsError(
                f"the Redis port {port} is in the members' port range {ports}, so a"
                " member could take it; choose a Redis port outside the range"
            )

    def check_running(self, name: str, memory: str, encrypt: str = "", ports: str = "") -> None:
        """Raise SettingsError if an argument differs from these values of a running cluster."""
        for what, actual, wanted, unset in (
            ("encrypt", encrypt, self.encrypted(encrypt) if self.encrypt else encrypt, OFF),
            ("node_memory", memory, self.node_memory or memory, "its default"),
            ("ports", ports, self.member_ports(ports), OFF),
        ):
            if wanted != actual:
                raise SettingsError(mismatch(name, what, actual or unset, getattr(self, what)))

    def _zones(self, count: int) -> list[str]:
        try:
            zones = list(map(zone_from, self.zones or [""]))
        except ValueError as error:
            raise SettingsError(str(error)) from error
        return [zones[i % len(zones)] for i in range(count)]


def check_encrypt(given: str) -> None:
    """Raise SettingsError or WrongTypeError unless `given` is an encryption mode or a path."""
    if not isinstance(given, str):
        raise WrongTypeError(wrong_type_text("encrypt", given, ENCRYPTIONS))
    if given not in ("", OFF, SECRET, RAY) and os.sep not in given:
        raise SettingsError(
            f"encrypt is {given!r}, which is not an encryption mode; give {ENCRYPTIONS}"
        )


def encryption_mode(given: str) -> str:
    if os.sep in given:
        return os.path.abspath(os.path.expanduser(given))
    return "" if given == OFF else given


def plain_port(given: int | str | None) -> int | None:
    """Validate a `redis_port` argument. Return it as an int, or None if it is "off" or None."""
    if given is None or (isinstance(given, str) and given == OFF):
        return None
    port = whole_number("redis_port", given, PORTS)
    if not 0 < port < 65_536:
        raise SettingsError(f"redis_port is {port}; give {PORTS}")
    return port


def plain_range(given: str) -> str:
    """Validate and return a `ports` argument."""
    wanted = f'a range from 1024 to 65535, as "7400-7499", or "{OFF}"'
    if not isinstance(given, str):
        raise WrongTypeError(wrong_type_text("ports", given, wanted))
    if given in ("", OFF):
        return given
    ports = port_range(given if re.fullmatch("[0-9]{1,5}-[0-9]{1,5}", given) else "")
    if not ports or ports[0] < 1024 or ports[-1] > 65_535:
        raise SettingsError(f"ports is {given!r}; give {wanted}")
    return f"{ports[0]}-{ports[-1]}"


def plain_follow_machines(given: object) -> float | None:
    """Validate `follow_machines`, and return the seconds until a lost machine is replaced.

    Returns 0 if the option is off, and None if it was not given.
    """
    if given is None or isinstance(given, bool):
        return None if given is None else REPLACE_AFTER_S * given
    seconds = float(plain_number("follow_machines", given))
    if seconds and not MIN_REPLACE_S <= seconds <= MAX_REPLACE_S:
        raise SettingsError(
            f"follow_machines is {seconds:g}; give {MIN_REPLACE_S} to {MAX_REPLACE_S:,} seconds"
        )
    return seconds


def check_max_machines(most: int | None, copies: int) -> None:
    if most is not None and most < copies:
        raise SettingsError(
            f"max_machines is {most}, but each key needs n={copies} copies on separate machines;"
            f" give at least {copies}"
        )


def secret_with_redis(advice: str) -> SettingsError:
    """Return a SettingsError saying that a Redis port cannot be combined with encrypt="secret"."""
    return SettingsError(
        f"a Redis port cannot be combined with encrypt={SECRET}, the default on a network, because"
        f" Redis clients need certificates for TLS; {advice}"
    )


def check_memory(given: str) -> None:
    """Raise SettingsError or WrongTypeError unless `given` is a valid `node_memory` setting."""
    if not isinstance(given, str):
        raise WrongTypeError(wrong_type_text("node_memory", given, 'text, as "2GB" or "50%"'))
    if not given:
        return
    try:
        # A share is one of the nodes' machines, which may be much larger than this one.
        bound = MemoryLimit(given, machine_bytes=0, own=0).bound(1)
    except ValueError as error:
        raise SettingsError(str(error)) from error
    if 0 < bound < MIN_MEMORY:
        raise SettingsError(
            f"a node's memory must be at least {MIN_MEMORY >> 20} MiB, because an empty node"
            f" already uses about 100 MB; raise node_memory, which is {given!r}"
        )


def plain_settings(given: dict[str, Any]) -> dict[str, Any]:
    """Convert settings to built-in types. Raises SettingsError if one has the wrong type."""
    return {name: _plain_setting(name, value) for name, value in given.items()}


def _plain_setting(name: str, given: Any) -> Any:
    try:
        if name not in ("limits", "times"):
            is_text = name in ("durability", "redis_consistency")
            return (plain_text if is_text else whole_number)(name, given)
        number = whole_number if name == "limits" else plain_number
        parts = plain_dict(name, given)
        return {part: number(f"{name}[{part!r}]", one) for part, one in parts.items()}
    except WrongTypeError as error:
        raise SettingsError(str(error)) from error


def coordinator_pool(count: int | str) -> tuple[str, ...]:
    try:
        return pool_names(whole_number("coordinators", count))
    except PoolError as error:
        raise BadRequestError(str(error)) from error


def check_stays_private(host: str, own_host: str, encrypt: str) -> None:
    """Refuse a member at `host`, if it would take a cluster without TLS beyond loopback."""
    if not encrypt and is_loopback(own_host) and not is_loopback(host):
        raise BadRequestError(
            f"at {host}, values would cross the network in clear text; first run `dynamo-ray"
            f" upgrade --encrypt {SECRET}`, or start the cluster with --host and --encrypt {OFF}"
        )


def check_no_host(host: str | None, has_machines: bool) -> None:
    if has_machines and host is not None:
        raise BadRequestError(
            f"host={host} cannot be used when Ray nodes have the label {MACHINE}, or with --spread,"
            " because each member then listens at the address of the Ray node that it runs on; omit"
            " host"
        )
