"""Lints and renders the Helm chart, which needs no Kubernetes."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

import dynamo_ray
from dynamo_ray.cluster.kubernetes.state import values_from

ROOT = Path(__file__).parents[3]
CHART = ROOT / "deploy/chart"
REDIS = "redisPort=6379,encryption=false"
EVERYTHING = f"metrics.enabled=true,{REDIS},backup.schedule=@daily,backup.claim=backups"
pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(not shutil.which("helm"), reason="needs helm"),
]


def helm(*words, values=""):
    command = ["helm", *words, CHART, "--set", f"image=store:1,{values}"]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def rendered(values=""):
    done = helm("template", "carts", values=values)
    assert not done.returncode, done.stderr
    return {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(done.stdout)}


def pods_in(objects):
    for one in objects.values():
        spec = one.get("spec", {})
        spec = spec.get("jobTemplate", {}).get("spec", spec)
        if "containers" in (spec := spec.get("template", {}).get("spec", spec)):
            yield spec


@pytest.mark.parametrize("values", ["", EVERYTHING])
def test_chart_passes_the_linter(values):
    done = helm("lint", "--strict", values=values)
    assert not done.returncode, done.stdout


def test_chart_has_the_version_of_the_package():
    assert (
        yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"] == dynamo_ray.__version__
    )


def test_rendering_makes_no_secret_and_is_repeatable():
    objects = rendered(EVERYTHING)
    assert objects == rendered(EVERYTHING) and "Secret" not in {kind for kind, _ in objects}


def test_existing_secrets_are_used_and_no_others_are_made():
    objects = rendered("rayTokenSecret=ours,metrics.enabled=true,metrics.tokenSecret=theirs")
    text = json.dumps([*objects.values()])
    assert '"ours"' in text and '"theirs"' in text and "carts-ray" not in text
    [hook] = objects["Job", "carts-prepare"]["spec"]["template"]["spec"]["containers"]
    assert len(hook["args"]) == 2


def test_hook_gets_the_values():
    objects = rendered("replicas=5,r=1")
    [hook] = objects["Job", "carts-prepare"]["spec"]["template"]["spec"]["containers"]
    noted = objects["StatefulSet", "carts"]["metadata"]["annotations"]
    both = noted["dynamo-ray/values"], noted["dynamo-ray/disks"]
    assert values_from(hook["args"][1]) == (5, 3, 1, 2, "synced", "50%", "secret", "off", *both)


@pytest.mark.parametrize("values", ["", "storage.onePerHost=false", "storage.readZones=false"])
def test_hosts_count_as_zones_if_pods_share_them_or_cannot_read_their_labels(values):
    objects = rendered(values)
    [storage] = objects["StatefulSet", "carts"]["spec"]["template"]["spec"]["containers"]
    assert storage["args"][1] == ("hosts" if values else "labels")
    assert ("ClusterRole" in {kind for kind, _ in objects}) == (not values)


def test_settings_of_the_store_do_not_change_its_pods():
    before, after = rendered(), rendered(f"replicas=4,r=1,durability=written,{EVERYTHING}")
    for name in "carts", "carts-head":
        pod = [one["StatefulSet", name]["spec"]["template"] for one in (before, after)]
        assert pod[0] == pod[1]


def test_all_pods_pass_pod_security_restricted():
    pods = [*pods_in(rendered(EVERYTHING))]
    assert len(pods) == 6
    for pod in pods:
        for container in pod["containers"]:
            context = pod["securityContext"] | container["securityContext"]
            assert context["runAsNonRoot"] and context["allowPrivilegeEscalation"] is False
            assert context["seccompProfile"] == {"type": "RuntimeDefault"}
            assert context["capabilities"] == {"drop": ["ALL"]}


@pytest.mark.parametrize(
    ("values", "named"),
    [
        ("image=", "image is empty"),
        ("replica=4", "replica"),
        ("replicas=2", "do not fit"),
        ("w=4", "do not fit"),
        ("durability=always", "durability"),
        ("storage.memory=8GB", "memory"),
        ("redisPort=7400", "redisPort"),
        ("redisPort=6379", "encryption=false"),
        ("backup.schedule=@daily", "backup.uri"),
        ("backup.schedule=daily,backup.claim=backups", "schedule"),
    ],
)
def test_wrong_values_are_refused(values, named):
    done = helm("template", "carts", values=values)
    assert done.returncode and named in done.stderr
