"""Checks that docs/reference/metrics.md lists exactly the exported metrics."""

import re
from pathlib import Path

import yaml

from dynamo_ray.monitor.samples import KNOWN_FAMILIES

PAGE = Path(__file__).resolve().parents[2] / "docs/reference/metrics.md"
BEGIN, END = "<!-- metrics:begin -->\n", "<!-- metrics:end -->"


def table() -> str:
    """Return the Markdown table of all metric families for docs/reference/metrics.md."""
    lines = ["| metric | type | labels | meaning |", "|---|---|---|---|"]
    for family in KNOWN_FAMILIES.values():
        labels = ", ".join(f"`{label}`" for label in family.labels)
        lines.append(f"| `{family.name}` | {family.kind} | {labels} | {family.about} |")
    return "\n".join(lines) + "\n"


def test_metrics_page_lists_all_exported_metrics() -> None:
    """To regenerate the table, run `python -m tests.monitor.test_metrics_reference`."""
    assert table() == PAGE.read_text("utf-8").partition(BEGIN)[2].partition(END)[0]


def test_sidecar_can_ask_ray_has_its_own_port_and_passes_restricted_pod_security() -> None:
    section = (PAGE.parents[1] / "reference/kuberay.md").read_text("utf-8")
    section = section.partition("## Metrics")[2].replace("*image", "image")
    (sidecar,), monitor = map(yaml.safe_load, re.findall(r"```yaml\n(.*?)```", section, re.S))
    *_, cluster = yaml.safe_load_all((PAGE.parents[2] / "deploy/kuberay/kuberay.yaml").read_text())
    env = {one["name"]: one.get("value") or one["valueFrom"] for one in sidecar["env"]}
    secret = {"name": cluster["spec"]["authOptions"]["secretName"], "key": "auth_token"}
    assert env["RAY_AUTH_TOKEN"] == {"secretKeyRef": secret}
    assert (env["RAY_ADDRESS"], env["RAY_AUTH_MODE"]) == ("127.0.0.1:6379", "token")
    port = sidecar["ports"][0]["name"]
    assert port != "metrics" and len(port) <= 15
    assert monitor["spec"]["podMetricsEndpoints"][0]["port"] == port
    assert sidecar["livenessProbe"]["httpGet"]["port"] == port
    security = sidecar["securityContext"]
    assert security["runAsNonRoot"] and not security["allowPrivilegeEscalation"]
    assert security["capabilities"] == {"drop": ["ALL"]}
    assert security["seccompProfile"] == {"type": "RuntimeDefault"}


if __name__ == "__main__":
    before, _, rest = PAGE.read_text("utf-8").partition(BEGIN)
    PAGE.write_text(before + BEGIN + table() + END + rest.partition(END)[2], "utf-8")
