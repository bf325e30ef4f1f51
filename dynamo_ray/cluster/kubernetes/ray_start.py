"""The command with which the head's pod and the storage pods start Ray."""

from dynamo_ray.actors.ray_cluster.offline_ray import RAY_COMMAND

# A raylet aborts unless it learns the ports of its agents within 15 s, which a busy host can
# exceed. With fixed ports it need not wait. These lie above the ports of Ray's workers.
AGENT_PORTS = {
    "dashboard-agent-listen-port": 20010,
    "dashboard-agent-grpc-port": 20011,
    "runtime-env-agent-port": 20012,
    "metrics-export-port": 20013,
}
OBJECT_STORE_BYTES = 100_000_000  # the members put nothing there


def ray_start(*options: str) -> list[str]:
    """Return a command that runs Ray until SIGTERM, and asks no cloud's metadata address."""
    ports = (f"--{name}={port}" for name, port in AGENT_PORTS.items())
    memory = f"--object-store-memory={OBJECT_STORE_BYTES}"
    return [*RAY_COMMAND, "start", "--block", "--disable-usage-stats", memory, *ports, *options]
