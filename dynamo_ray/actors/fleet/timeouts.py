"""How long the functions of this package wait for Ray, in seconds."""

CALL_S = 15.0  # for the answer to a call
HEDGE_S = 1.0  # before another member is asked too
POLL_S = 2.0  # for the status of a member
GONE_S, GONE_POLL_S = 30.0, 0.05  # for a killed actor's name to become free, and between two looks
