"""The reasons, for the status, why members stay down although they have not failed to start."""

from collections.abc import Collection, Iterable, Iterator, Mapping

from dynamo_ray.core.keeper.observation import Actor


def absences(
    members: Iterable[str], actors: Mapping[str, Actor], kept: Collection[str]
) -> Iterator[str]:
    """Yield a notice for each of `members` that will not return by itself. `kept` is the roster."""
    for name in members:
        actor, restart = actors.get(name), f"`dynamo-ray restart {name}`"
        if actor is None:
            if name not in kept:
                yield f"{name} was ended on purpose, as by ray.kill; {restart} brings it back"
        elif actor.is_pending and not actor.ray_nodes:
            yield (
                f"{name} waits for its machine, which is not in Ray; start Ray there, or if it is"
                " lost, use `dynamo-ray node replace` on its nodes"
            )
        elif actor.is_frozen:
            yield f"{name} is alive in Ray, but does not answer; if it stays so, run {restart}"
