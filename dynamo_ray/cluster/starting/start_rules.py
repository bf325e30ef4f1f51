"""The table of what `start` does with each of its options if the cluster is already running."""

from dynamo_ray.ray_adapter.ray_options import AttachOptions, StartOptions

APPLIED = "applied"  # it changes the cluster
COMPARED = "compared"  # a value that the cluster does not have is refused
JOINS_RAY = "joins Ray"  # `ray.init` gets it; a process that has joined refuses another value
REFUSED = "refused"  # it is for a new Ray; where `ray.init` would ignore it, `start` warns

_NODES = "omit the option, and use `dynamo-ray node add` or `dynamo-ray node remove`"
_FIXED = "omit the option, or run `dynamo-ray backup create` and restore into a new cluster"
_SETTING = "omit the option, or change it without downtime: `dynamo-ray settings {option}={given}`"
_STOP = "stop it with `dynamo-ray stop {name}` and start it with the new value"
_PLACE = f"omit the option, choose another cluster name, or {_STOP}"

RULES: dict[str, tuple[str, str]] = {  # option: (treatment, the advice of a refusal)
    **dict.fromkeys(["coordinators", "redis_port", "spread"], (APPLIED, "")),
    **dict.fromkeys(["follow_machines", "max_machines", "spot"], (APPLIED, "")),
    **dict.fromkeys(["nodes", "nodes_per_machine"], (COMPARED, _NODES)),
    "zones": (COMPARED, "omit the option, and use `dynamo-ray node add --zone ZONE`"),
    "weights": (COMPARED, "omit the option, and use `dynamo-ray node drain NODE --weight WEIGHT`"),
    **dict.fromkeys(["n", "w", "partitions"], (COMPARED, _FIXED)),
    **dict.fromkeys(["r", "durability", "limits", "times", "node_memory"], (COMPARED, _SETTING)),
    "redis_consistency": (COMPARED, _SETTING),
    "encrypt": (COMPARED, _STOP + ", or without downtime: `dynamo-ray upgrade --encrypt {given}`"),
    "ports": (COMPARED, _STOP),
    **dict.fromkeys(["data_dir", "host", "ray_address"], (COMPARED, _PLACE)),
    **dict.fromkeys(StartOptions.__annotations__, (REFUSED, "give it to `ray start`")),
    **dict.fromkeys(AttachOptions.__annotations__, (JOINS_RAY, "")),
}


def options_that_are(treatment: str) -> list[str]:
    return [option for option, rule in RULES.items() if rule[0] == treatment]


def mismatch(name: str, option: str, actual: object, given: object, verb: str = "runs") -> str:
    """Return the message for an option that differs from the cluster's value, with its advice."""
    advice = RULES[option.partition(".")[0]][1].format(name=name, option=option, given=given)
    return f"cluster {name!r} {verb} with {option}={actual}, not {given}; {advice}"
