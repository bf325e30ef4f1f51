# An example Ray cluster for running dynamo_ray on your own machines: `ray up cluster.yaml`.
#
# This file explains the Ray settings. See docs/operating/machines.md for the rest of the setup.
# `make cluster-test` tests the start commands, file mounts and `ray up` over ssh, on four hosts in
# Linux namespaces. NOT TESTED: real machines, docker, the package installation and `ray stop`.
#
# Replace every address. On each storage machine, write its name (such as `m1`) to
# /var/lib/dynamo_ray/machine, and its zone (such as `a`) to /var/lib/dynamo_ray/zone.
#
# Then start the store on the head. With --follow-machines, a machine that joins Ray gets a node,
# one that Ray drains is emptied, and one that is gone for five minutes is replaced
# (docs/reference/ray.md):
#
#   dynamo-ray start carts --data-dir /var/lib/dynamo_ray/carts --ray-address 192.0.2.10:6379 \
#     --follow-machines on

cluster_name: dynamo-ray

# Use a fixed set of existing machines. If the autoscaler removed one, its replicas would be lost.
# So min_workers and max_workers both equal the machine count, and the idle time-out is a year.
# To grow, add addresses, raise both counts, and run `ray up --no-restart cluster.yaml`.
provider:
  type: local
  head_ip: 192.0.2.10
  # List one address per storage machine. The useful minimum is three machines in three zones.
  worker_ips: [192.0.2.11, 192.0.2.12, 192.0.2.13]
min_workers: 3
max_workers: 3
idle_timeout_minutes: 525600

auth:
  ssh_user: ubuntu
  ssh_private_key: ~/.ssh/id_ed25519

# The image runs as the user `ray` (uid 1000). Create the mounted directories for that user first.
# Otherwise Docker creates them as root, and neither Ray nor the storage nodes can write to them.
initialization_commands:
  - sudo install -d -o 1000 /var/lib/dynamo_ray /var/lib/ray-gcs

# Pin the image: all machines and drivers need the same Ray release and Python minor version.
docker:
  image: rayproject/ray:2.61.0-py314
  container_name: dynamo_ray
  pull_before_run: true
  run_options:
    - --ulimit nofile=65536:65536
    # Keep the data and Ray's GCS state on the host's disks, never under /tmp/ray.
    - -v /var/lib/dynamo_ray:/var/lib/dynamo_ray
    - -v /var/lib/ray-gcs:/var/lib/ray-gcs

file_mounts:
  # Create this token with `ray get-auth-token --generate` on the machine where you run `ray up`.
  # Only its owner can read it, so `ssh_user` must also have uid 1000. A changed token reaches the
  # containers only after `ray down`. (`dynamo-ray start` creates the store's own secret.)
  ~/.ray/auth_token: ~/.ray/auth_token
  # This directory holds the wheel (see docs/operating/machines.md). Mount the directory:
  # if a single mounted file is replaced, docker keeps showing the old one.
  ~/dynamo_ray: dist
rsync_exclude: ["**/.git", "**/.venv"]

# Install the newest wheel of this release, because older builds may remain in the directory.
# The extra `lua` runs the scripts, and so the locks, of Redis clients.
setup_commands:
  - pip install "$(ls -t ~/dynamo_ray/dynamo_ray-0.12.0.dev0-*.whl | head -1)[lua]"
  # Force a reinstall, because pip would skip a rebuilt wheel that has the same version number.
  - pip install --force-reinstall --no-deps $(ls -t ~/dynamo_ray/dynamo_ray-0.12.0.dev0-*.whl | head -1)

# Why each Ray setting is needed:
#   RAY_gcs_storage=rocksdb            Lets the head restart without losing all actors.
#   RAY_gcs_rpc_server_reconnect_…     Lets Ray processes survive a day without the GCS, not 60 s.
#   RAY_health_check_timeout_ms        Stops a head that was briefly cut off from declaring all
#                                      other machines dead, which would restart all storage nodes.
#   RAY_grpc_client_keepalive_timeout… By default, gRPC drops an unresponsive peer after 2 minutes.
#                                      Ray declares the machine dead 15 s later, and shuts down Ray
#                                      on it when it is reachable again. With a limit of one hour on
#                                      the head, only TCP's own time-out of about 15 minutes applies.
#                                      --follow-machines does not wait for that.
#   RAY_grpc_client_keepalive_time_ms  0 switches the head's gRPC keepalive off. With it, a ping
#                                      fails after a minute, whatever the limit above.
#                                      Workers have short times for both, so that they drop the
#                                      connection to a lost head within 30 s, and look up its name
#                                      again. Only the head's own connections decide who is dead.
#   RAY_GRACEFUL_SHUTDOWN_DRAIN_…      With `--block` (systemd, Kubernetes), the time after SIGTERM
#                                      in which a node can hand its data to another machine.
#   RAY_AUTH_MODE=token                Requires the token for joining the Ray cluster.
#   RAY_enable_autoscaler_v2=0         The newer autoscaler counts a head of type `local` as a
#                                      worker, and therefore does not start the last machine.
#   RAY_USAGE_STATS_REPORT_URL=        Stops the head from reporting that usage statistics are off.
# Keep the other gRPC keepalive settings at their defaults. Use dedicated machines, because
# `ray stop` stops all Ray processes on a machine.
# If this file has changed, `ray up` restarts Ray and all storage nodes, unless you pass
# --no-restart. If the list of `file_mounts` has changed, it always replaces the containers.
head_start_ray_commands:
  - ray stop
  # The head stores no data, because it has no dynamo-ray label. --num-cpus=0 keeps tasks off it.
  # It hosts no coordinator either, so Ray's port does not collide with `--redis-port 6379`.
  - >-
    RAY_AUTH_MODE=token
    RAY_gcs_storage=rocksdb RAY_gcs_storage_path=/var/lib/ray-gcs
    RAY_enable_autoscaler_v2=0
    RAY_grpc_client_keepalive_time_ms=0
    RAY_USAGE_STATS_REPORT_URL=
    RAY_gcs_rpc_server_reconnect_timeout_s=86400
    RAY_gcs_rpc_server_connect_timeout_s=60
    RAY_health_check_timeout_ms=600000
    RAY_grpc_client_keepalive_timeout_ms=3600000
    RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S=0
    ray start --head --port=6379 --num-cpus=0 --metrics-export-port=8080
    --autoscaling-config=~/ray_bootstrap_config.yaml --disable-usage-stats

worker_start_ray_commands:
  - ray stop
  # Ray uses the machine label to place each storage node on the machine that has its data. The name
  # is read from the data disk, so it moves with the disk. A zone is a group of machines that can
  # fail together, such as a rack. The copies of a key are spread over as many zones as possible.
  # Change the market type to `spot` if a cloud may take the machines back.
  # To make members listen on a different address than Ray, for example on a second network, add
  # the label dynamo-ray/address=ADDRESS.
  - >-
    RAY_AUTH_MODE=token
    RAY_gcs_rpc_server_reconnect_timeout_s=86400
    RAY_gcs_rpc_server_connect_timeout_s=60
    RAY_health_check_timeout_ms=600000
    RAY_grpc_client_keepalive_time_ms=10000
    RAY_grpc_client_keepalive_timeout_ms=20000
    RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S=60
    ray start --address=$RAY_HEAD_IP:6379 --metrics-export-port=8080 --disable-usage-stats
    --labels="dynamo-ray/machine=$(cat /var/lib/dynamo_ray/machine),dynamo-ray/zone=$(cat /var/lib/dynamo_ray/zone),ray.io/market-type=on-demand"
