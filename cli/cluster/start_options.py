"""The options of `start`, which set a new cluster's size and settings and where it runs."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from ..durations import seconds_of
from ..exits import UsageError
from ..options import flag, option
from .setting_values import parse_settings, setting_names

if TYPE_CHECKING:
    from dynamo_ray.cluster.starting.start_arguments import StartArguments

# The sections of the help. The options that a first user needs have none, and so come first.
SIZE, MACHINES, NETWORK = "Size and settings", "Several machines", "Network and security"
RAY = "Ray"


@dataclass(frozen=True, slots=True)
class StartOptions:
    """The options that describe the cluster, in the order of the help."""

    nodes: int | None = option(
        "Number of storage nodes.", min=1, show_default="5, or one on each machine"
    )
    n: int | None = option(
        "Number of copies of each key.", min=1, show_default="3, or --nodes if smaller"
    )
    r: int | None = option("Number of owners in a read quorum.", min=1, show_default="2")
    w: int | None = option("Number of copies in a write quorum.", min=1, show_default="2")
    durability: str | None = option(
        "Durability level: memory, written (fsync every second) or synced (fsync before replying).",
        metavar="LEVEL",
        show_default="synced",
    )

    coordinators: int | None = option(
        "Number of coordinators. Also works for a running cluster.",
        min=1,
        show_default="2, or one beside each node on several machines",
        rich_help_panel=SIZE,
    )
    nodes_per_machine: str | None = option(
        "Number of storage nodes per machine, or `cores` for one per core. Replaces --nodes.",
        metavar="N|cores",
        empty=True,
        rich_help_panel=SIZE,
    )
    node_memory: str | None = option(
        "Memory limit of each node (2GB), or of all nodes on a machine (50%). "
        "You can change it at each start.",
        metavar="SIZE",
        show_default="50%",
        empty=True,
        rich_help_panel=SIZE,
    )
    partitions: int | None = option(
        "Number of partitions of the ring.",
        min=1,
        show_default="256, or 1024 on several machines",
        rich_help_panel=SIZE,
    )
    zones: str = option(
        "Zones to assign to the nodes, round-robin. Copies are spread across zones.",
        default="",
        metavar="A,B,C",
        rich_help_panel=SIZE,
    )
    values: list[str] | None = option(  # noqa: RUF009 (frozen)
        "Give any setting, for example limits.value_bytes=8MB. May be repeated.",
        "--set",
        metavar="NAME=VALUE",
        autocompletion=setting_names,
        rich_help_panel=SIZE,
    )

    spread: bool = flag(
        "Spread the nodes over the machines of the Ray cluster. Needs no labels. "
        "Also moves a cluster that began on one machine, while it serves.",
        rich_help_panel=MACHINES,
    )
    follow_machines: str | None = option(
        "Add, empty and replace nodes as Ray's machines come and go. A lost machine is replaced "
        "after SECONDS (on: 300). Later starts keep the setting. Also works for a running cluster.",
        metavar="on|off|SECONDS",
        show_default="off; with --spread, keep the number of machines",
        rich_help_panel=MACHINES,
    )
    max_machines: int | None = option(
        "Follow Ray's machines, but use at most this many. Kept like --follow-machines.",
        min=1,
        rich_help_panel=MACHINES,
    )
    spot: bool | None = option(
        "Whether spot workers get data. Kept like --follow-machines.",
        "--spot/--no-spot",
        show_default="no-spot",
        rich_help_panel=MACHINES,
    )

    encrypt: str | None = option(
        "Choose TLS with the cluster's secret, Ray's certificates, "
        "or the certificates in DIR. You can change it at each start.",
        metavar="secret|ray|DIR|off",
        show_default="secret beyond loopback, else off",
        empty=True,
        rich_help_panel=NETWORK,
    )
    ports: str | None = option(
        "Let members listen only on these ports, for a firewall. Later starts keep the setting.",
        metavar="FIRST-LAST|off",
        show_default="any free port",
        rich_help_panel=NETWORK,
    )
    redis_port: str | None = option(
        "Serve Redis clients on this port, usually 6379. Later starts keep the setting. "
        "Also works for a cluster that is already running.",
        metavar="PORT|off",
        show_default="off",
        empty=True,
        rich_help_panel=NETWORK,
    )

    def arguments(self) -> StartArguments:
        from dynamo_ray.cluster.starting.start_arguments import StartArguments, coordinator_pool

        names = ("n", "r", "w", "partitions", "durability")
        values = {name: getattr(self, name) for name in names}
        texts = [f"{name}={value}" for name, value in values.items() if value is not None]
        settings = parse_settings([*texts, *(self.values or ())])
        zones = [zone for zone in self.zones.split(",") if zone.strip()]
        text = self.nodes_per_machine or None
        per_machine = int(text) if text and text.isdecimal() else text
        return StartArguments(
            settings,
            self.nodes,
            zones,
            (),
            (),
            self.node_memory or "",
            per_machine,
            self.encrypt or "",
            port_from(self.redis_port) if self.redis_port else None,
            ports=self.ports or "",
            spread=self.spread,
            follow_machines=_follow_machines_from(self.follow_machines),
            max_machines=self.max_machines,
            spot=self.spot,
            coordinators=coordinator_pool(self.coordinators) if self.coordinators else (),
        )


def _follow_machines_from(text: str | None) -> float | None:
    from dynamo_ray.cluster.starting.start_arguments import plain_follow_machines

    if text is None:
        return None
    try:
        given = text == "on" if text in ("on", "off") else seconds_of(text)
    except ValueError:
        raise UsageError(
            f"--follow-machines cannot be {text!r}; give `on`, `off`, seconds or a time such as 10m"
        ) from None
    return plain_follow_machines(given)


def port_from(text: str) -> int | str:
    """Parse a Redis port, which is a number or `off`. Raises UsageError if it is neither."""
    if text == "off":
        return text
    if not (text.isascii() and text.isdecimal() and len(text) <= 5 and 0 < int(text) < 65_536):
        raise UsageError(f"{text!r} is not a Redis port; give a number from 1 to 65535, or `off`")
    return int(text)


@dataclass(frozen=True, slots=True)
class SiteOptions:
    """The options that say where the cluster runs and keeps its data."""

    data_dir: Path | None = option(  # noqa: RUF009 (frozen)
        "The data directory; by default the last one, or ~/.dynamo_ray/data/NAME.",
        metavar="DIR",
        empty=True,
    )
    host: str | None = option(
        "The address that members listen on and clients connect to.",
        metavar="HOST",
        show_default="127.0.0.1 in a local Ray, or else each machine's own address",
        empty=True,
        rich_help_panel=NETWORK,
    )
    ray_address: str | None = option(
        "The Ray cluster to use (or $RAY_ADDRESS). By default, one is started on this machine.",
        metavar="HOST:PORT",
        empty=True,
        rich_help_panel=RAY,
    )
