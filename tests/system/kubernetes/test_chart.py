"""Walks the table of docs/operating/kubernetes.md on a real Kubernetes, under a checking client.

The tests share one release, and run in this order. Each leaves a healthy store with three pods.
"""

import json
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.system.kubernetes.images import FIRST, OTHER_RAY, ROOT, SECOND, Images
from tests.system.kubernetes.platform import PAUSE, Platform, why_impossible
from tests.system.kubernetes.release import SMALL, WAIT_S, Release
from tests.system.machines.running import wait

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1500)]
ZONES = "abcab", "c"  # those of the store's hosts, and that of the application's
SETTINGS = "vm/overcommit_memory", "kernel/panic", "kernel/panic_on_oops", "net/ipv4/ip_forward"


def settings_of_this_computer():
    return [Path("/proc/sys", name).read_text() for name in SETTINGS]


@pytest.fixture(scope="module")
def images():
    if why := why_impossible():
        pytest.skip(f"a real Kubernetes {why}")
    built = Images(ROOT / "build/kubernetes-images")
    built.build_all()
    return built


@pytest.fixture(scope="module")
def platform(images, tmp_path_factory):
    before = settings_of_this_computer()
    platform = Platform(tmp_path_factory.mktemp("kubernetes"), "".join(ZONES))
    try:
        platform.start()
        for image in PAUSE, FIRST:
            platform.load(images.archive(image))
        platform.kubectl("cordon", platform.hosts[-1].name)
        platform.kubectl("label", "ns", "default", "pod-security.kubernetes.io/enforce=restricted")
        yield platform
    finally:
        platform.stop()
        for host in platform.hosts:  # the images take gigabytes, but the logs may be needed
            shutil.rmtree(host.folder / "var/lib", ignore_errors=True)
    assert settings_of_this_computer() == before


@pytest.fixture(scope="module")
def store(platform):
    release = Release(platform)
    release.notes = release.apply("install", "--wait", image=FIRST, **SMALL).stdout
    release.helm("test", "carts", f"--timeout={WAIT_S}s")
    release.first_tokens = release.tokens()
    release.start_application(platform.hosts[-1])
    return release


def nodes_of(status):
    return {node["name"]: (node["machine"], node["owned"]) for node in status["nodes"]}


def uids(store):
    return {pod["metadata"]["uid"] for pod in store.pods().values()}


@contextmanager
def one_pod_at_a_time(store):
    """Check that the block replaces every storage pod in turn, and that no data moves."""
    before, old_pods = store.wait_until_healthy(), uids(store)
    columns = "--output=jsonpath={.status.readyReplicas}{'\\n'}"
    command = store.platform.command("kubectl", "get", "statefulset/carts", "--watch", columns)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watching:
        try:
            yield
            wait(lambda: not old_pods & uids(store), WAIT_S, "new pods", 3)
            after = store.wait_until_healthy()
        finally:
            watching.kill()
        ready = watching.stdout.read().splitlines()
        assert {*ready} == {"2", "3"}, ready
    assert nodes_of(after) == nodes_of(before)
    assert not any(node["handover"].get("keys") for node in after["nodes"])
    store.check_application()


def test_install_gives_a_healthy_store_with_the_defaults_for_production(store):
    assert 'connect(address="carts.default:7400")' in store.notes
    status = store.wait_until_healthy()
    hosts = {node["machine"]: store.host_of(node["machine"]) for node in status["nodes"]}
    assert sorted(host.zone for host in hosts.values()) == ["a", "b", "c"]
    for node in status["nodes"]:
        assert node["zone"] == hosts[node["machine"]].zone and node["fast_path"]
        assert node["memory"]["bound"] == 2**30, "half of the container's limit"
    assert store.command("carts-0", "sh", "-c", "command -v cc gcc", check=False).stdout == ""
    store.check_application()


def test_commands_work_in_each_pod_and_through_a_forwarded_port_without_the_head(store):
    store.kubectl("scale", "statefulset/carts-head", "--replicas=0")
    store.kubectl("wait", "pod/carts-head-0", "--for=delete", "--timeout=120s")
    for pod in store.pods():
        store.command(pod, "dynamo-ray", "put", "greeting", pod)
        assert store.status(pod)["healthy"]
    command = store.platform.command("kubectl", "port-forward", "svc/carts", "7400")
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as forwarding:
        try:
            assert forwarding.stdout.readline().startswith("Forwarding")
            token = f"DYNAMO_RAY_TOKEN={store.tokens()['carts-tokens', 'token']}"
            laptop = token, Path(sys.executable).with_name("dynamo-ray"), "--address=localhost:7400"
            # A laptop has no route to the pods.
            store.platform.run("ip", "rule", "add", "to", "10.98.0.0/16", "unreachable")
            assert store.platform.run(*laptop, "get", "greeting").stdout.strip() == "carts-2"
            assert json.loads(store.platform.run(*laptop, "status", "--json").stdout)["healthy"]
        finally:
            store.platform.run("ip", "rule", "delete", "to", "10.98.0.0/16", check=False)
            forwarding.kill()
    store.kubectl("scale", "statefulset/carts-head", "--replicas=1")
    store.wait_until_healthy()
    assert store.status("carts-head-0")["healthy"]
    file = "/var/lib/dynamo_ray/carts/CLUSTER.json"
    assert store.command("carts-head-0", "stat", "--format=%a", file).stdout.strip() == "600"
    store.check_application()


def test_scaling_moves_the_data_while_the_store_serves(store):
    store.apply("upgrade", replicas=5)
    store.wait_until_healthy(lambda status: all(node["owned"] for node in status["nodes"]))
    store.check_application()
    # A shrink that is rolled back leaves a node like this.
    drain = "dynamo-ray", "node", "drain", "n5", "--yes", "--wait=0.1"
    store.command("carts-head-0", *drain, check=False)
    wait(lambda: "refill node n5" in store.head_log(), 120, "the head to notice", 2)
    store.wait_until_healthy(lambda x: all(node["weight"] and node["owned"] for node in x["nodes"]))
    store.apply("upgrade", replicas=3)
    assert sorted(nodes_of(store.wait_until_healthy())) == ["n1", "n2", "n3"]
    store.check_application()


def test_another_image_and_its_rollback_replace_one_pod_at_a_time(store):
    for host in store.platform.hosts:  # Kubernetes replaces pods if the image has another name
        host.ctr("images", "tag", FIRST, SECOND)
    with one_pod_at_a_time(store):
        store.apply("upgrade", "--wait", image=SECOND)
        assert store.is_rolled_out("carts"), "Helm has not waited"
        assert store.pods()["carts-0"]["spec"]["containers"][0]["resources"]["requests"] == {
            "cpu": SMALL["storage.cpu"],
            "memory": SMALL["storage.memory"],
        }
    with one_pod_at_a_time(store):
        store.helm("rollback", "carts", f"--timeout={WAIT_S}s")
    assert store.tokens() == store.first_tokens


def test_rollout_restart_replaces_one_pod_at_a_time(store):
    with one_pod_at_a_time(store):
        store.kubectl("rollout", "restart", "statefulset/carts")
    assert store.endpoints() == sorted(store.pods())


def test_drain_takes_only_one_storage_pod(store):
    before = store.wait_until_healthy()
    first, second = (store.host_of(pod).name for pod in ("carts-0", "carts-1"))
    store.kubectl("drain", first, "--delete-emptydir-data", "--timeout=180s")
    drain = "kubectl", "drain", second, "--delete-emptydir-data", "--timeout=15s"
    assert "disruption budget" in store.platform.run(*drain, check=False).stderr
    store.kubectl("uncordon", first, second)
    assert nodes_of(store.wait_until_healthy()) == nodes_of(before)
    store.check_application()


def test_values_change_the_settings_and_add_metrics_and_backups(store):
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "backups"}}
    store.platform.apply(claim | {"spec": spec})
    pods, backup = uids(store), {"backup__schedule": "0 3 1 1 *", "backup__claim": "backups"}
    assert (status := store.status())["encrypted"] and status["durability"] == "synced"
    redis = {"redisPort": 6379, "encryption": False}
    store.apply("upgrade", durability="written", metrics__enabled=True, **redis, **backup)
    store.wait_until_healthy(lambda x: x["durability"] == "written" and x["redis"]["port"] == 6379)
    assert uids(store) == pods
    ping = "import socket; s = socket.create_connection(('carts', 6379)); s.send(b'PING\\r\\n')"
    assert (
        "NOAUTH"
        in store.command("application", "python", "-c", f"{ping}; print(s.recv(99))").stdout
    )
    store.kubectl("rollout", "status", "deployment/carts-metrics", "--timeout=180s")
    token = store.kubectl("get", "secret/carts-metrics", "--template={{.data.token|base64decode}}")
    page = "http://carts-metrics:20006/metrics", None, {"Authorization": f"Bearer {token}"}
    scrape = f"import urllib.request as u; print(u.urlopen(u.Request{page!r}).read().decode())"
    assert 'member="n3"' in store.command("application", "python", "-c", scrape).stdout
    store.kubectl("create", "job", "now", "--from=cronjob/carts-backup")
    store.kubectl("wait", "job/now", "--for=condition=Complete", "--timeout=180s")
    assert "/backups/carts-" in store.kubectl("logs", "job/now")
    store.check_application()
    store.apply("upgrade", redisPort=0, metrics__enabled=False, encryption=True)
    store.wait_until_healthy(lambda status: status["encrypted"])
    store.check_application()


FILL = """
import dynamo_ray, itertools, os
client = dynamo_ray.connect(address="carts:7400")
try:
    for at in itertools.count():
        client.put(f"big:{at}", os.urandom(500_000))
except dynamo_ray.ClusterFullError:
    print("full")
"""


def test_full_store_stays_reachable_after_all_pods_restart_and_gets_larger_pods_in_turn(store):
    def bounds(status):
        return {node["memory"].get("bound") for node in status["nodes"]}

    def in_application(program):
        return store.command("application", "python", "-c", program).stdout.strip()

    store.apply("upgrade", storage__nodeMemory="10%")
    store.wait_until_healthy(lambda status: bounds(status) == {2**31 // 10})
    assert in_application(FILL) == "full"
    wait(lambda: store.allowed_evictions() == 0, 60, "the budget to notice", 2)
    old_pods = uids(store)
    store.kubectl("delete", "pod", *store.pods(), "--timeout=180s")
    wait(lambda: not old_pods & uids(store), 120, "new pods", 2)
    wait(lambda: len(store.endpoints()) == 3, WAIT_S, "the Service's endpoints", 3)
    connect = "import dynamo_ray; client = dynamo_ray.connect(address='carts:7400')"
    read = f"{connect}; print(len(client.get('big:0', timeout_s=60).value))"
    assert in_application(read) == "500000"
    refused = store.apply("upgrade", check=False, storage__nodeMemory="128MiB")
    assert refused.returncode and "a node uses" in refused.stdout + refused.stderr
    store.apply("upgrade", "--wait", storage__memory="4Gi")
    assert bounds(store.wait_until_healthy()) == {2**32 // 10}
    wait(lambda: store.allowed_evictions() == 1, 60, "the budget to notice", 2)
    in_application(f"{connect}; client.delete_prefix('big:')")
    store.check_application(may_have_failed=True)


def test_dependency_serves_as_any_user_with_one_account_and_a_read_only_root(store, tmp_path):
    shutil.copytree(ROOT / "deploy/chart", tmp_path / "charts/dynamo-ray")
    about = {"apiVersion": "v2", "name": "shop", "version": "1.0.0"}
    about["dependencies"] = [{"name": "dynamo-ray", "version": ">0.0.0-0", "alias": "kv"}]
    (tmp_path / "Chart.yaml").write_text(json.dumps(about))
    values = SMALL | {"image": FIRST, "replicas": 1, "n": 1, "r": 1, "w": 1}
    values |= {"podSecurityContext": {"runAsUser": 1000680000, "fsGroup": 1000680000}}
    values |= {"securityContext.readOnlyRootFilesystem": True, "serviceAccountName": "shop"}
    options = [f"--set-json=kv.{name}={json.dumps(one)}" for name, one in values.items()]
    here = "--namespace=shop"
    store.kubectl("create", "namespace", "shop")
    store.kubectl("create", "serviceaccount", "shop", here)
    store.helm("install", "shop", tmp_path, here, *options, "--wait", f"--timeout={WAIT_S}s")
    store.helm("test", "shop", here, f"--timeout={WAIT_S}s")
    # Without that file, Ray's head would ask the clouds' metadata addresses.
    store.kubectl("exec", "shop-kv-head-0", here, "--", "cat", "ray_bootstrap_config.yaml")
    store.helm("uninstall", "shop", here, "--wait")


def test_power_cut_of_one_host_fails_no_call(store):
    (host := store.host_of("carts-1")).cut_power()
    wait(lambda: not store.status()["healthy"], 60, "the status to show the loss", 3)
    store.check_application()
    host.boot()
    store.wait_until_healthy()
    store.check_application()


def test_power_cut_of_all_hosts_loses_nothing(store):
    for host in store.platform.hosts[:-1]:
        host.cut_power()
    for host in store.platform.hosts[:-1]:
        host.boot()
    store.wait_until_healthy()
    store.check_application(may_have_failed=True)


def lose_disk(store, pod):
    old = store.get("pod", pod)["metadata"]["uid"]
    store.kubectl("delete", f"pvc/data-{pod}", f"pod/{pod}", "--timeout=180s")

    def is_running():
        found = store.kubectl(
            "get", "pod", pod, "-ojsonpath={.metadata.uid} {.status.phase}", check=False
        )
        return found.endswith("Running") and old not in found

    wait(is_running, WAIT_S, "a pod with a new disk", 3)


def test_lost_storage_disk_is_filled_again(store):
    lose_disk(store, "carts-2")
    status = store.wait_until_healthy()
    assert min(node["keys"] for node in status["nodes"]) > 5000
    store.check_application()


def test_lost_disk_of_the_head_loses_neither_data_nor_tokens(store):
    host = store.host_of("carts-2").name
    store.kubectl("drain", host, "--delete-emptydir-data", "--force", "--timeout=180s")
    lose_disk(store, "carts-head-0")
    wait(lambda: store.status("carts-head-0"), WAIT_S, "a start without the drained pod", 5)
    store.check_application(may_have_failed=True)
    store.kubectl("uncordon", host)
    store.wait_until_healthy()
    assert store.tokens() == store.first_tokens
    store.check_application()


def test_changes_that_cannot_work_are_refused_before_any_pod_changes(store, images):
    store.platform.load(images.archive(OTHER_RAY), store.platform.hosts[:-1])
    pods = uids(store)
    for changes, advice in [
        ({"image": OTHER_RAY}, "helm uninstall"),
        ({"w": 3}, "restore a backup"),
        ({"storage__size": "2Gi"}, "expand the volume claims"),
        ({"podSecurityContext": {"runAsUser": 1001}}, "runAsUser=1000"),
        ({"rayTokenSecret": "missing"}, "Ray's token"),
    ]:
        done = store.apply("upgrade", check=False, **changes)
        assert done.returncode and advice in done.stdout + done.stderr
    assert uids(store) == pods and store.is_rolled_out("carts")
    store.check_application()


@pytest.mark.parametrize("image", [FIRST, OTHER_RAY], ids=["the same image", "another Ray"])
def test_install_after_uninstall_has_the_same_data_and_tokens(store, images, image):
    store.platform.load(images.archive(image), store.platform.hosts[:-1])
    store.helm("uninstall", "carts", "--wait", f"--timeout={WAIT_S}s")
    wait(lambda: not store.pods() and not store.pods("head"), 120, "the pods' end", 2)
    store.apply("install", image=image)
    store.helm("test", "carts", f"--timeout={WAIT_S}s")
    assert store.tokens() == store.first_tokens
    store.check_application(may_have_failed=True)
