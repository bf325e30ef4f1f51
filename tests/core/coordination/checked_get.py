"""A get that checks its invariants after each event."""

from functools import wraps

from dynamo_ray.core.coordination.get import Get


class CheckedGet(Get):
    pass


def _checked(event):
    @wraps(event)
    def checked(get, *arguments, **options):
        effects = event(get, *arguments, **options)
        get.check_invariants()
        return effects

    return checked


for _name, _event in vars(Get).items():
    if _name == "start" or _name.startswith("on_"):
        setattr(CheckedGet, _name, _checked(_event))
