"""The steps of a change of the cluster's secret.

Members accept every secret in their list, and authenticate and sign with the first:

    [old]  ->  [old, new, old]  ->  [new, old]  ->  [new]

Members that are one step apart accept each other, so all must have a list before any gets the next.
The repeated secret tells the second list from the third, so the list alone says how to resume.
"""


def is_announced(secrets: list[bytes]) -> bool:
    """Return whether a new secret is accepted, but not yet used."""
    return len(secrets) > 2 and secrets[0] == secrets[-1]


def steps_to_new(secrets: list[bytes], fresh: bytes) -> list[list[bytes]]:
    """Return the lists to hand out in turn, until a new secret is used and the old one accepted.

    The current list comes first, because an interruption may have left some members without it.
    """
    steps = [secrets]
    if len(secrets) == 1:
        steps.append([secrets[0], fresh, secrets[0]])
    if is_announced(steps[-1]):
        steps.append(steps[-1][1:])
    return steps
