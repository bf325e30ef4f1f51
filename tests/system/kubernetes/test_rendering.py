"""Lints and renders the Helm chart, which needs no Kubernetes."""

import json
import shutil
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import yaml

import dynamo_ray
from dynamo_ray.cluster.kubernetes.state import values_from

ROOT = Path(__file__).parents[3]
CHART = ROOT / "deploy/chart"
REDIS = "redisPort=6379,encryption=false"
EVERYTHING = f"metrics.enabled=true,{REDIS},backup.schedule=@daily,backup.claim=backups"
POLICIES = (
    "podSecurityContext.runAsUser=1000680000,podSecurityContext.fsGroup=null,"
    "securityContext.readOnlyRootFilesystem=true,serviceAccountName=ours,priorityClassName=high,"
    "podAnnotations.team=shop,podLabels.team=shop,podLabels.app\\.kubernetes\\.io/name=other,"
    "nodeSelector.pool=data,tolerations[0].key=data,affinity.nodeAffinity.any=thing,"
    "topologySpreadConstraints[0].maxSkew=1"
)
KINDS = {
    "api": "ConfigMap Service ServiceAccount",
    "apps": "Deployment StatefulSet",
    "batch": "CronJob",
    "policy": "PodDisruptionBudget",
    "rbac.authorization.k8s.io": "ClusterRole ClusterRoleBinding Role RoleBinding",
}
pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(not shutil.which("helm"), reason="needs helm"),
]


def helm(*words, values="", chart=CHART, image="image=store:1"):
    command = ["helm", *words, chart, "--set", f"{image},{values}".strip(",")]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


def rendered(values="", *options, **more):
    done = helm("template", *options, "carts", values=values, **more)
    assert not done.returncode, done.stderr
    found = [*yaml.safe_load_all(done.stdout)]
    objects = {(one["kind"], one["metadata"]["name"]): one for one in found}
    assert len(objects) == len(found), "two objects have one name"
    return objects


class Lookups(BaseHTTPRequestHandler):
    """Answers Helm's discovery, and a template's `lookup` from the server's `objects`."""

    def do_GET(self):
        *_, before, last = ["", *self.path.partition("?")[0].split("/")]
        kinds = {f"{kind.lower()}s": kind for kind in " ".join(KINDS.values()).split()}
        if last in ("version", "api", "apis"):
            groups = [
                {"name": name, "versions": [{"groupVersion": f"{name}/v1", "version": "v1"}]}
                for name in KINDS.keys() - {"api"}
            ]
            found = {"gitVersion": "v1.37.0", "versions": ["v1"], "groups": groups}
        elif last == "v1":
            own = [{"name": f"{x.lower()}s", "kind": x} for x in KINDS[before].split()]
            found = {"resources": [one | {"namespaced": True} for one in own]}
        elif last in kinds:
            found = {"apiVersion": "v1", "kind": f"{kinds[last]}List", "items": []}
        else:
            found = self.server.objects.get((kinds.get(before), last))
        self.send_response_only(200 if found else 404)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        absent = {"apiVersion": "v1", "kind": "Status", "status": "Failure", "reason": "NotFound"}
        self.wfile.write(json.dumps(found or absent).encode())


@pytest.fixture
def upgraded(tmp_path, monkeypatch):
    """A function that renders the chart for a Kubernetes that has the given objects."""
    monkeypatch.setenv("KUBECACHEDIR", str(tmp_path))
    with ThreadingHTTPServer(("127.0.0.1", 0), Lookups) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        (config := tmp_path / "kubeconfig").write_text(
            f"clusters: [{{name: a, cluster: {{server: 'http://127.0.0.1:{server.server_port}'}}}}]\n"
            "contexts: [{name: a, context: {cluster: a}}]\ncurrent-context: a"
        )

        def render(objects, values="", **more):
            server.objects = objects
            options = "--dry-run=server", "--is-upgrade", "--disable-openapi-validation"
            return rendered(values, f"--kubeconfig={config}", *options, "--take-ownership", **more)

        yield render
        server.shutdown()


def parent_of(folder, *aliases):
    """Return a chart that has ours as a dependency under each alias, and a Service of its own."""
    dependencies = [
        {
            "name": "dynamo-ray",
            "version": ">0.0.0-0",
            "alias": alias,
            "condition": f"{alias}.enabled",
        }
        for alias in aliases
    ]
    about = {"apiVersion": "v2", "name": "store", "version": "1.0.0", "dependencies": dependencies}
    shutil.copytree(CHART, folder / "charts/dynamo-ray")
    (folder / "Chart.yaml").write_text(yaml.safe_dump(about))
    (folder / "templates").mkdir()
    (folder / "templates/own.yaml").write_text(
        '{{ define "store.labels" }}{{ end }}'
        "apiVersion: v1\nkind: Service\nmetadata: {name: {{ .Release.Name }}}"
    )
    return folder


def templates_in(objects):
    for one in objects.values():
        one = one.get("spec", {}).get("jobTemplate", one)
        if "containers" in (one := one.get("spec", {}).get("template", one)).get("spec", {}):
            yield one


def pods_in(objects):
    return [one["spec"] for one in templates_in(objects)]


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
    settings = 5, 3, 1, 2, "synced", "50%", "secret", "off"
    assert values_from(hook["args"][1]) == (*settings, *both, "8Gi", "carts")
    defaulted = json.loads(hook["env"][0]["value"])
    assert defaulted["storage.nodeMemory"] == "50%" and not {"replicas", "r"} & defaulted.keys()


def test_unquoted_n_in_a_file_sets_the_copies(tmp_path):
    (tmp_path / "values.yaml").write_text("replicas: 5\nn: 5\n")
    objects = rendered("", f"--values={tmp_path / 'values.yaml'}")
    [hook] = objects["Job", "carts-prepare"]["spec"]["template"]["spec"]["containers"]
    assert values_from(hook["args"][1]).n == 5


def without_digests(objects, old="", new=""):
    digest = objects["StatefulSet", "carts"]["metadata"]["annotations"]["dynamo-ray/values"]
    return json.dumps([*objects.values()]).replace(digest, "").replace(old, new)


@pytest.mark.parametrize("record", [("ConfigMap", "carts-values"), ("StatefulSet", "carts")])
def test_upgrade_of_the_image_changes_only_the_image(upgraded, record):
    values = f"replicas=5,r=3,durability=written,storage.readZones=false,{EVERYTHING},{POLICIES}"
    before = upgraded({}, values)
    after = upgraded({record: before[record]}, image="image=store:2")
    assert after["StatefulSet", "carts"]["spec"]["replicas"] == 5
    assert without_digests(after) == without_digests(before, "store:1", "store:2")


def test_upgrade_returns_to_a_default_that_it_names(upgraded):
    before = upgraded({}, f"replicas=5,storage.nodeSelector.disk=ssd,{EVERYTHING}")
    defaults = "replicas=3,metrics.enabled=false,redisPort=0,encryption=true"
    defaults += ",backup.schedule=,backup.claim="
    assert upgraded(before, defaults, image="storage.nodeSelector.disk=null") == upgraded({})


def test_upgrade_changes_only_the_named_entries_of_a_map(upgraded):
    more = "securityContext.runAsGroup=5,podSecurityContext.runAsGroup=5,podLabels.a=b"
    after = upgraded(upgraded({}, POLICIES), more)
    assert after == upgraded({}, f"{POLICIES},{more}")


def state_of_0_11():
    values = {"replicas": 5, "n": 3, "r": 3, "w": 2, "durability": "written"}
    values |= {"node_memory": "60%", "encrypt": "off", "redis_port": "6379"}
    state = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "carts-state"}}
    return {("ConfigMap", "carts-state"): state | {"data": {"values": json.dumps(values)}}}


def test_store_of_release_0_11_keeps_its_settings(upgraded):
    same = f"replicas=5,r=3,durability=written,storage.nodeMemory=60%,{REDIS}"
    assert upgraded(state_of_0_11()) == upgraded({}, same)


def test_service_leads_to_each_pod_that_listens_and_kubernetes_paces_nothing_by_that():
    objects = rendered("replicas=5")
    storage = objects["StatefulSet", "carts"]["spec"]
    [container] = storage["template"]["spec"]["containers"]
    assert container["readinessProbe"]["tcpSocket"] == {"port": "clients"}
    assert storage["updateStrategy"] == {"type": "OnDelete"}
    budget = objects["PodDisruptionBudget", "carts"]["spec"]
    assert budget["selector"]["matchExpressions"][0]["values"] == ["storage", "health"]
    assert budget["minAvailable"] == 5


def test_every_job_has_a_deadline():
    objects = rendered(EVERYTHING)
    backup = objects["CronJob", "carts-backup"]["spec"]["jobTemplate"]
    for one in backup, objects["Job", "carts-prepare"], objects["Pod", "carts-test"]:
        assert one["spec"]["activeDeadlineSeconds"] > 0


def test_values_for_policies_reach_every_pod():
    objects = rendered(f"{EVERYTHING},{POLICIES},head.nodeSelector.role=small")
    templates = [*templates_in(objects)]
    assert len(templates) == 7
    for template in templates:
        metadata, pod = template["metadata"], template["spec"]
        assert metadata["annotations"]["team"] == metadata["labels"]["team"] == "shop"
        assert metadata["labels"]["app.kubernetes.io/name"] == "dynamo-ray"
        assert pod["securityContext"]["runAsUser"] == 1000680000
        assert pod["securityContext"]["runAsNonRoot"] and "fsGroup" not in pod["securityContext"]
        assert (pod["serviceAccountName"], pod["priorityClassName"]) == ("ours", "high")
        assert pod["nodeSelector"]["pool"] == pod["tolerations"][0]["key"] == "data"
        assert pod["affinity"]["nodeAffinity"] and pod["topologySpreadConstraints"]
        [container] = pod["containers"]
        assert container["securityContext"]["readOnlyRootFilesystem"]
        assert "/tmp" in {one["mountPath"] for one in container["volumeMounts"]}
    sets = [objects["StatefulSet", x]["spec"]["template"]["spec"] for x in ("carts", "carts-head")]
    assert len(sets[0]["affinity"]["podAntiAffinity"]) == 2
    assert "podAntiAffinity" not in sets[1]["affinity"]
    assert [one["nodeSelector"].get("role") for one in sets] == [None, "small"]
    bound = {one["subjects"][0]["name"] for one in objects.values() if "subjects" in one}
    assert bound == {"ours"} and "ServiceAccount" not in {kind for kind, _ in objects}


def test_pods_name_no_user_on_openshift():
    for pod in pods_in(rendered(EVERYTHING, "--api-versions=security.openshift.io/v1")):
        assert not {"runAsUser", "fsGroup"} & pod["securityContext"].keys()


def test_backup_gets_its_credentials_as_variables_and_files_or_from_an_account():
    values = "backup.credentialsSecret=keys,backup.serviceAccountName=uploader"
    job = rendered(f"{EVERYTHING},{values}")["CronJob", "carts-backup"]["spec"]["jobTemplate"]
    pod = job["spec"]["template"]["spec"]
    assert pod["serviceAccountName"] == "uploader"
    assert pod["containers"][0]["envFrom"] == [{"secretRef": {"name": "keys"}}]
    assert {"name": "credentials", "secret": {"secretName": "keys"}} in pod["volumes"]


def test_dependencies_can_be_switched_and_share_no_name_with_their_parent(tmp_path):
    values = "a.enabled=true,a.image=x,b.enabled=true,b.image=x,b.replicas=4,c.enabled=false"
    objects = rendered(values, chart=parent_of(tmp_path, "a", "b", "c"), image="")
    sets = {name: x["spec"].get("replicas") for (kind, name), x in objects.items() if "Set" in kind}
    assert sets == {"carts-a": 3, "carts-b": 4, "carts-a-head": None, "carts-b-head": None}


def test_dependency_of_release_0_11_keeps_the_name_of_its_disks(upgraded, tmp_path):
    (chart := parent_of(tmp_path / "parent", "a")).joinpath("templates/own.yaml").unlink()
    state = state_of_0_11()
    assert ("StatefulSet", "carts") in upgraded(state, chart=chart, image="a.image=x")
    later = state | upgraded(state, chart=chart, image="a.image=x")
    both = parent_of(tmp_path / "both", "a", "b")
    (both / "templates/own.yaml").unlink()
    objects = upgraded(later, "b.image=x", chart=both, image="a.image=x")
    assert {("StatefulSet", "carts"), ("StatefulSet", "carts-b")} <= objects.keys()
    state["ConfigMap", "carts-state"]["data"] = {"values": "the parent's own"}
    assert ("StatefulSet", "carts-a") in upgraded(state, chart=chart, image="a.image=x")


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
    pods = pods_in(rendered(EVERYTHING))
    assert len(pods) == 7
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
