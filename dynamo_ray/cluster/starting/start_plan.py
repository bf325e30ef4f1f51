"""The plan of `start`, for Python and the command. Planning checks, but changes nothing.

A stopped cluster is created or restarted, and a running one is adjusted (start_rules.py). Either
may then be spread over Ray's machines. lifecycle.py carries the plan out.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from dynamo_ray import actors
from dynamo_ray.actors.ray_cluster import ray_selection
from dynamo_ray.actors.ray_state import pool_setting
from dynamo_ray.cluster import directory
from dynamo_ray.cluster.add_ons import PORTS
from dynamo_ray.cluster.changing import autoscaling
from dynamo_ray.cluster.directory import StoredCluster
from dynamo_ray.cluster.finding import in_ray, on_disks, originals, ownership, running
from dynamo_ray.cluster.finding.choice import Choice
from dynamo_ray.cluster.finding.signs import Seen, look
from dynamo_ray.cluster.handle import Cluster
from dynamo_ray.cluster.starting import preparing, site_warnings
from dynamo_ray.cluster.starting.start_arguments import StartArguments, check_no_host
from dynamo_ray.core.cluster_state import (
    TABLE,
    Act,
    InRay,
    Record,
    Signs,
    State,
    advice,
    refusal,
    state_of,
)
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.machines import one_machine_notice
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.membership.spreading import too_few_machines
from dynamo_ray.core.settings import SettingsError
from dynamo_ray.errors import ClusterExistsError, ClusterNotFoundError
from dynamo_ray.profiles.files import Profile, existing_ray, load_profile, load_stopped
from dynamo_ray.profiles.lookup import check_mounted, data_dir_of
from dynamo_ray.profiles.other_machines import check_not_elsewhere, is_out_of_reach
from dynamo_ray.wire.tls.certificates import WILDCARD_HOSTS

LOOPBACK = "127.0.0.1"


@dataclass(frozen=True, slots=True)
class Request:
    """The arguments of a call of `start`, and the Ray in which it runs."""

    choice: Choice
    arguments: StartArguments
    host: str | None
    exist_ok: bool
    dry_run: bool = False
    ray_address: str = ""  # the Ray that this process has joined, or "" if none
    profile: Profile | None = None  # of the cluster, if it is known to run without asking that Ray
    state: State = State.RUNNING  # of the cluster, if it runs
    only_own: bool = False  # `exist_ok` was not given, but follows from an option

    def to_spread(self) -> StoredCluster | None:
        if not self.arguments.spread:  # a running cluster's directory may be unreadable
            return None
        return preparing.to_spread(self.choice.data_dir(), self.choice.name, self.arguments)


@dataclass(frozen=True, slots=True)
class Adjustment:
    """A change of a running cluster that has passed its checks."""

    text: str
    apply: Callable[[], object]
    disconnects: bool = False


@dataclass(frozen=True, slots=True)
class Plan:
    """The steps that `start` will take, with their summary and warnings."""

    request: Request  # with the machines and the host that were chosen
    summary: str
    warnings: Sequence[str] = ()
    is_running: bool = False
    adjustments: Sequence[Adjustment] = ()
    rebuilt: on_disks.Rebuilt | None = None  # settings to take from the nodes' disks first
    spreads: StoredCluster | None = None
    clears: bool = False  # remains of the cluster must be ended first


def located(request: Request, old: Profile | None, ray_address: str | None) -> Request:
    """Add the profile of the cluster if it runs, or else join the Ray to start it in, if any."""
    seen, wanted = _find_running(old.name, ray_address) if old else (None, ray_address)
    address, spreads = existing_ray(wanted), request.to_spread()
    # Another Ray's machines can be checked before the cluster is stopped to move there.
    is_trial = spreads and request.dry_run and address
    if seen and (profile := seen.record) and not is_trial:
        if not (spreads and profile.ray.get("temp_dir")):  # the plan has better advice for that
            preparing.check_same_ray(profile, wanted)
        return replace(request, profile=profile, state=seen.state)
    if address:
        ray_selection.ensure(address)
    return replace(request, ray_address=address)


def _find_running(name: str, given: str | None) -> tuple[Seen | None, str | None]:
    """Return the signs of a cluster if it runs, and the Ray address to use for `given`."""

    def thorough_look() -> Seen:
        seen = look(name, sees_commands=False).with_ray(given)  # the lock of `start` sees those
        return seen if seen.does.start is Act.JOINS else in_ray.with_members(seen)

    if (seen := thorough_look()).does.start is Act.REFUSES:
        check_not_elsewhere(name)  # it waits in case that the leases expire
        seen = thorough_look()
    if seen.does.start is Act.JOINS:  # `auto` or a host name may stand for the saved address
        return seen, None if seen.ray_address == given else given
    if (old := seen.record) is None or not old.can_move:
        return None, given
    if seen.is_stopped and not seen.signs.may_listen:
        return None, given
    # Its data may be on other machines, which a new local Ray would not have.
    return None, given or existing_ray() or seen.ray_address or old.ray_address


def plan_start(request: Request, attach: Callable[[], Cluster]) -> Plan:
    """Return the plan, or raise the reason to refuse. `attach` returns the cluster if it runs."""
    name, arguments = request.choice.name, request.arguments
    if request.profile and is_out_of_reach(name):
        check_not_elsewhere(name)
    state = request.state if request.profile else _state_to_start(request)
    if TABLE[state].start is Act.JOINS:
        exist_ok = request.exist_ok or is_repeated(request)
        return plan_running(replace(request, state=state, exist_ok=exist_ok), attach)
    folder = request.choice.data_dir()
    check_mounted(name, folder)
    check_not_elsewhere(name, folder)
    ownership.check_profile_is_free(name, folder)
    rebuilt = None
    if request.ray_address:
        from dynamo_ray.cluster.starting import launch  # loads Ray

        rebuilt = launch.find_on_disks(name, arguments, folder)
    if TABLE[state].start is Act.CLEARS:
        return _plan_clearing(request, rebuilt.stored if rebuilt else directory.read_stored(folder))
    if stored := request.to_spread():
        plan = _with_spreading(Plan(request, "", rebuilt=rebuilt), stored, request.ray_address)
        if not (stored.spread or directory.is_running(folder)):  # a copy would get new tokens
            originals.keep_apart(folder.absolute(), dry_run=True)
        return plan
    if rebuilt:
        summary = f"its data and settings are in {folder} on Ray's machines"
        return Plan(request, summary, rebuilt=rebuilt)
    return plan_members(request)


def _plan_clearing(request: Request, stored: StoredCluster | None) -> Plan:
    """Plan to end the remains of a cluster, unless they are of another than the one to start."""
    name, folder = request.choice.name, request.choice.data_dir()
    ids = actors.fleet.lookup.ids_on_roster(name) if request.ray_address else set()
    if ids - {stored.config.cluster_id.hex() if stored else ""}:
        raise ClusterExistsError(refusal(name, State.ABANDONED, f"their data is not in {folder}"))
    preparing.check_token(request.choice, folder)
    if directory.read_stored(folder):
        preparing.check_start(folder, name, request.arguments)
    return Plan(request, "the remains of its last run end, and it starts anew", clears=True)


def is_repeated(request: Request) -> bool:
    """Return whether the cluster that runs is from this machine's interrupted start."""
    left = None if request.profile or not request.ray_address else load_stopped(request.choice.name)
    if left is None or not left.is_unfinished or load_profile(left.name):
        return False
    return actors.fleet.lookup.ids_on_roster(left.name) == {left.cluster_id}


def _state_to_start(request: Request) -> State:
    """Return the state of a cluster without a profile, in the Ray in which it is to start."""
    name = request.choice.name
    if not request.ray_address:
        seen = look(name)
        is_left = seen.state is State.ABANDONED and seen.signs.record is Record.STARTING
        return seen.state if is_left else State.STOPPED
    found = actors.fleet.lookup.presence(name)
    if found is InRay.WAITING and not request.exist_ok:  # with it, a later step waits for a member
        with suppress(ClusterNotFoundError):
            actors.fleet.lookup.locate(name)
            found = InRay.SERVING
    return state_of(Signs(Record.STOPPED, in_ray=found))


def plan_members(request: Request) -> Plan:
    """Plan to create a cluster, or to restart it as its data directory describes it."""
    name, folder = request.choice.name, request.choice.data_dir()
    arguments, host = request.arguments, request.host
    preparing.check_token(request.choice, folder)
    if request.ray_address:
        from dynamo_ray.cluster.starting import launch  # loads Ray

        arguments = launch.with_machines(arguments, folder, host)
        if not (host or arguments.machines):
            host = launch.default_host(arguments, folder)
        arguments = preparing.listening_at(arguments, folder, host, actors.placement.do_on)
    else:
        preparing.check_host(host or LOOPBACK)
        arguments = preparing.listening_at(arguments, folder, host)
    config = preparing.check_start(folder, name, arguments)
    if config is None:
        preparing.check_not_gone(request.choice, folder)
    if not arguments.machines:
        preparing.check_not_running(folder, name)
        preparing.check_writable(folder)
        for add_on in PORTS:
            add_on.check_free(arguments, host or LOOPBACK, request.ray_address)
        if request.dry_run:  # otherwise it is the first step of the start
            originals.keep_apart(folder.absolute(), dry_run=True)
    preparing.check_encryption(folder, arguments, "" if arguments.machines else host or LOOPBACK)
    request = replace(request, arguments=arguments, host=host)
    stored, config = directory.read_stored(folder), config or arguments.config(name)
    summary = _summary(arguments, folder, config, stored)
    return Plan(request, summary, [*_warnings(request, folder, stored)])


def _warnings(request: Request, folder: Path, stored: StoredCluster | None) -> Iterator[str]:
    """Yield what a user should know before members start on `request.arguments.machines`."""
    yield from preparing.notices(request.choice, folder)
    if machines := request.arguments.machines:
        new = () if stored else request.arguments.config(request.choice.name).members
        used = [one for one in machines if stored or one.name in {node.machine for node in new}]
        zoneless = {node.machine for node in new if not node.zone}
        yield from site_warnings.on_machines(folder, used, zoneless)
    elif request.ray_address:
        yield from site_warnings.on_head(folder)
    else:
        yield from site_warnings.in_new_ray(folder)
    if request.host in WILDCARD_HOSTS:
        yield (
            f"members will advertise the address {request.host}, which other machines cannot"
            " connect to; if clients run on other machines, set host to an address that they can"
            " reach"
        )
    if stored and stored.spreading and not request.arguments.spread:
        yield preparing.unfinished_spread(request.choice.name)


def _summary(
    arguments: StartArguments, folder: Path, config: ClusterConfig, stored: StoredCluster | None
) -> str:
    settings, count = config.settings, len(config.members)
    about = f"N={settings.n} R={settings.r} W={settings.w}, {settings.durability}"
    if arguments.encrypted(directory.encryption_in(folder)):
        about += ", encrypted"
    if port := arguments.redis(directory.redis_port_in(folder)):
        about += f", Redis port {port}"
    # The name of a new disk is random until it is written.
    shown = {one.name: one.address for one in arguments.machines if one.is_new}
    on = Counter(shown.get(one.machine, one.machine) for one in config.members if one.machine)
    several = max(on.values(), default=1) > 1
    named = [f"{machine} ({on[machine]})" if several else machine for machine in sorted(on)]
    where = f" on {', '.join(named)}" if on else ""
    text = f"{count} node{'s' * (count != 1)}, {about}; new, its data in {folder}{where}"
    if stored:  # the config has only the first nodes, which may have changed since
        text = f"starts again, from its data in {folder} ({about})"
    elif settings.n == 1:
        text += (
            "\neach key is on one node only, and this cannot change; for copies start a new "
            "cluster with 3 nodes"
        )
    notice = "" if stored and stored.first_machine else one_machine_notice(settings.n, on)
    return f"{text}\n{notice}".rstrip()


def _with_spreading(plan: Plan, stored: StoredCluster, ray_address: str) -> Plan:
    arguments = preparing.spreading(plan.request.arguments, stored)
    request = replace(plan.request, arguments=arguments)
    check_no_host(request.host, True)
    preparing.check_token(request.choice, stored.folder)
    preparing.check_start(stored.folder, stored.config.name, arguments)
    if not ray_address:
        raise too_few_machines(stored.config.settings.n, 1)
    from dynamo_ray.cluster.changing import spread_checks  # loads Ray
    from dynamo_ray.cluster.starting import launch  # loads Ray

    # Spreading begins with these slow checks, but that is after the adjustments.
    with_checks = request.dry_run or bool(plan.adjustments)
    summary = launch.spread_plan(stored, arguments, ray_address, with_checks)
    risks = [] if stored.spread else spread_checks.risks(stored, arguments)
    risks += spread_checks.find(stored, arguments).warnings(stored)
    warnings = [*plan.warnings, *risks]
    return replace(plan, request=request, summary=summary, warnings=warnings, spreads=stored)


def _check_is_own(request: Request) -> None:
    """Refuse the running cluster if it is not the user's, unless `exist_ok` can only mean it."""
    name, folder = request.choice.name, request.choice.given_dir
    ids = running.roster_ids(name)
    if not ids or ids & ownership.own_ids(name, folder):
        return
    start = f"a cluster {name!r} that you did not start is running already, on Ray at"
    if request.only_own or not request.exist_ok:
        raise ClusterExistsError(
            f"{start} {request.ray_address}; choose another name, or pass --exist-ok"
            " (exist_ok=True) to use or change that cluster"
        )
    # A directory that the user has given is compared with the cluster's later.
    if not folder and ownership.stored_id(own := data_dir_of(name)):
        raise ClusterExistsError(
            f"{start} {request.ray_address}, and yours is in {own}; use `attach` for that one, or"
            " another Ray for yours"
        )


def plan_running(request: Request, attach: Callable[[], Cluster]) -> Plan:
    """Compare the options with the running cluster, and plan the changes that they ask for."""
    name, arguments, profile = request.choice.name, request.arguments, request.profile
    ray_address = profile.ray_address if profile else request.ray_address
    if not profile:
        _check_is_own(request)
    if not request.exist_ok and request.state is State.RESTARTING:
        raise ClusterExistsError(
            f"cluster {name!r} is running already, on Ray at {ray_address}, but no member answers"
            f" yet; {advice(name, request.state)}"
        )
    if not request.exist_ok:
        raise ClusterExistsError(
            f"cluster {name!r} is running already, on Ray at {ray_address}; pass --exist-ok"
            f" (exist_ok=True) to use or change it, or stop it first with `dynamo-ray stop {name}`"
        )
    if (stored := request.to_spread()) and profile and profile.ray.get("temp_dir"):
        raise ClusterExistsError(
            f"cluster {name!r} runs in a local Ray, which other machines cannot join; run"
            f" `dynamo-ray stop {name}`, then `dynamo-ray start {name} --spread --ray-address"
            " HOST:PORT` with a Ray cluster that has this machine and the others"
        )
    if folder := request.choice.given_dir:
        if profile and profile.data_dir:
            cluster_id, used = profile.cluster_id, [Path(profile.data_dir)]
        else:
            cluster_id, used = attach().config.cluster_id.hex(), running.data_dirs_in_ray(name)
        originals.check_is_running_one(folder, cluster_id, used)
        preparing.check_same_dir(name, folder, used)
    preparing.check_same_host(name, request.host, (profile or attach()).addresses)
    plan = Plan(request, "running already", is_running=True)
    if arguments.is_empty and request.state is State.RUNNING:  # also while Ray's head is lost
        if profile:
            in_ray.check_release(profile)
        return plan
    cluster = attach()
    if arguments.is_empty:
        return plan
    info = actors.fleet.lookup.survey(name)[0]
    if stored and stored.config.cluster_id != cluster.config.cluster_id:
        raise ClusterExistsError(
            f"another cluster named {name!r} runs in this Ray cluster; stop it, or use another Ray"
        )
    if arguments.spread and not (stored or info.has_machines):
        raise SettingsError(
            f"cluster {name!r} runs on one machine, and its data directory was not found"
            " here; to spread it, run the command on that machine, with --data-dir"
        )
    warnings = arguments.check(cluster.config, placed(info.config, info.view).ring.members)
    # Spreading restarts the members, and changes their encryption on the way.
    encrypt = info.encrypt
    if stored:
        encrypt = stored.encrypt if stored.spread else arguments.encrypted(stored.encrypt)
    arguments.check_running(name, info.node_memory, encrypt, info.ports)
    arguments.check_redis_port(None, info.ports)
    pool = {*actors.fleet.registry.member_names(name, actors.fleet.COORDINATOR)}
    if arguments.coordinators and not pool:
        warnings.append(
            f"cluster {name!r} may still be starting, so its number of coordinators is not set;"
            " use `dynamo-ray coordinator scale` if none appear"
        )
    # Scaling would take the names that a start on another machine needs, or replace slow members.
    is_fixed = not pool_setting.is_automatic(info.config.cluster_id)
    if not pool or (is_fixed and pool == {*arguments.coordinators}):
        arguments = replace(arguments, coordinators=())
    adjustments = [*_adjustments(cluster, arguments, bool(stored))]
    plan = replace(plan, warnings=warnings, adjustments=adjustments)
    return _with_spreading(plan, stored, ray_address) if stored else plan


def _adjustments(
    cluster: Cluster, arguments: StartArguments, spreads: bool
) -> Iterator[Adjustment]:
    if port := arguments.redis_port:
        before = cluster.set_redis_port(port, dry_run=True)
        closes, count = before.port not in (None, port), before.connections
        loss = f"; this closes port {before.port}, with {count} connection{'s' * (count != 1)}"
        text = f"set the Redis port to {port}{loss * closes}"
        yield Adjustment(text, partial(cluster.set_redis_port, port), closes)
    if spreads:  # its last step applies the other options
        return
    if count := len(arguments.coordinators):
        text = f"set the number of coordinators to {count}"
        yield Adjustment(text, partial(cluster.scale_coordinators, count))
    if arguments.changes_autoscaling:
        change = partial(autoscaling.change, cluster.name, *arguments.autoscaling)
        new = change(dry_run=True)
        limit = f"up to {new.limit} machines" if new.limit else "with no limit (--max-machines)"
        spot = "without" if new.avoid_spot else "with"
        how = f"on, {limit}, {spot} spot workers" if new.replace_after_s else "off"
        yield Adjustment(f"set following Ray's machines to {how}", change)
