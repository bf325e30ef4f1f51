"""Tests of the decisions by which a store follows the values of its Helm chart."""

from itertools import combinations, product

import pytest

from dynamo_ray.core.kubernetes import (
    Image,
    Pods,
    Report,
    Seen,
    Step,
    Values,
    may_be_absent,
    next_step,
    refusal,
)
from dynamo_ray.core.release import OWN

VALUES = Values(3, 3, 2, 2, "written", "50%", "off", "off")
IMAGE = Image("2.61.0", "3.13.1", "0.11.0", 14)
PODS = [f"carts-{ordinal}" for ordinal in range(5)]
REPORT, RUNNING = Report(IMAGE, PODS[:3], 3, 2, 14), Pods(3)
OF_USER = IMAGE._replace(user=1000)


@pytest.mark.parametrize(
    ("values", "image", "report", "pods", "advice"),
    [
        (VALUES._replace(replicas=2), IMAGE, None, None, "n up to replicas"),
        (VALUES._replace(r=4), IMAGE, None, None, "r and w up to n"),
        (VALUES, IMAGE._replace(version="0.12.0", level=16), REPORT, RUNNING, "helm uninstall"),
        (VALUES, IMAGE._replace(ray="2.62.0"), REPORT, RUNNING, "helm uninstall carts"),
        (VALUES, IMAGE._replace(python="3.14.0"), REPORT, RUNNING, "helm uninstall carts"),
        (VALUES._replace(w=3), IMAGE, REPORT, RUNNING, "restore a backup"),
        (VALUES._replace(n=2), IMAGE, REPORT, None, "restore a backup"),
        (VALUES, IMAGE._replace(level=13), REPORT, RUNNING, "newer image"),
        (VALUES, IMAGE, REPORT._replace(pods=PODS), None, "carts-3, carts-4 hold data"),
        (VALUES._replace(w=3), IMAGE, REPORT, None, "delete the ConfigMap carts-state"),
        (VALUES, IMAGE, None, RUNNING, "has reported no store"),
        (VALUES, IMAGE, Report(IMAGE), RUNNING, "has reported no store"),
        (VALUES, IMAGE._replace(ray_token="1"), REPORT, RUNNING, "Ray's token"),
        (VALUES, IMAGE._replace(user=2), REPORT._replace(image=OF_USER), None, "runAsUser=1000"),
        (VALUES._replace(release="shop"), IMAGE, None, RUNNING, "helm uninstall shop"),
        (VALUES._replace(disks="80Gi"), IMAGE, REPORT, RUNNING, "expand the volume claims"),
    ],
)
def test_values_that_cannot_work_are_refused(values, image, report, pods, advice):
    assert advice in refusal("carts", values, image, report, pods)


@pytest.mark.parametrize(
    ("values", "image", "report", "pods"),
    [
        (VALUES._replace(encrypt="secret"), IMAGE, None, None),
        (VALUES, IMAGE._replace(ray="2.62.0", python="3.14.0"), REPORT, None),
        (VALUES, IMAGE._replace(version="0.12.0", level=15), REPORT, RUNNING),
        (VALUES._replace(r=1, durability="synced"), IMAGE, REPORT._replace(pods=PODS), RUNNING),
        (VALUES._replace(n=2), IMAGE, Report(IMAGE), None),  # no store was ever created
    ],
)
def test_other_values_are_accepted(values, image, report, pods):
    assert refusal("carts", values, image, report, pods) == ""


def test_any_set_of_nodes_ends_on_the_wanted_pods_and_never_has_too_few():
    starts = [some for count in (3, 4, 5) for some in combinations(PODS, count)]
    for start, replicas, is_last_drained in product(starts, (3, 4, 5), (False, True)):
        nodes = {f"n{at}": pod for at, pod in enumerate(start)}
        drained = [*nodes][3:][-1:] * is_last_drained
        for turn in range(10):
            seen = Seen(nodes, drained=drained)
            step, names = next_step("carts", VALUES._replace(replicas=replicas), seen)
            if step is Step.ADD_NODE:
                nodes[f"new{turn}"] = names[0]
            elif step is Step.REMOVE_NODE:
                [name] = names
                assert nodes.pop(name) not in PODS[:replicas]
            if step in (Step.REMOVE_NODE, Step.REFILL_NODE):
                drained = [node for node in drained if node not in names]
            assert len(nodes) - len(drained) >= 3
        assert step is Step.DONE and sorted(nodes.values()) == PODS[:replicas] and not drained


HEALTHY = Seen({pod: pod for pod in PODS[:3]})


@pytest.mark.parametrize("lacking", ["is_healthy", "is_updated", "is_ready"])
def test_settings_restart_members_only_while_nothing_else_is_down(lacking):
    seen = HEALTHY._replace(is_applied=False)
    assert next_step("carts", VALUES, seen) == (Step.APPLY_SETTINGS, [])
    assert next_step("carts", VALUES, seen._replace(**{lacking: False})) == (Step.WAIT, [])


def test_failed_settings_are_retried_without_health_but_hold_up_no_other_change():
    seen = HEALTHY._replace(is_applied=False, has_failed=True, is_healthy=False, is_ready=False)
    assert next_step("carts", VALUES, seen)[0] is Step.APPLY_SETTINGS
    assert next_step("carts", VALUES, seen._replace(is_updated=False))[0] is Step.WAIT
    assert next_step("carts", VALUES._replace(replicas=4), seen)[0] is Step.ADD_NODE


def test_memory_limit_waits_for_the_new_pods_unless_a_node_is_full():
    seen = HEALTHY._replace(has_memory=False, is_updated=False, is_healthy=False)
    assert next_step("carts", VALUES, seen)[0] is Step.WAIT
    assert next_step("carts", VALUES, seen._replace(is_full=True))[0] is Step.SET_MEMORY
    assert next_step("carts", VALUES, seen._replace(is_updated=True))[0] is Step.SET_MEMORY


def test_only_a_known_store_starts_without_one_of_its_pods_and_only_after_a_minute():
    assert may_be_absent(3, 60) == 1
    assert not (may_be_absent(3, 59) or may_be_absent(0, 3600) or may_be_absent(2, 3600))


def test_release_that_cannot_join_the_pods_is_refused_by_name_but_installs_on_their_disks():
    old = Report(IMAGE._replace(level=15), PODS[:3], 3, 2, 15)  # as 0.11.0 reports
    new = IMAGE._replace(version=OWN.version, level=OWN.protocol)
    why = refusal("carts", VALUES, new, old, RUNNING)
    assert "0.11.0" in why and OWN.version in why and "helm uninstall carts --wait" in why
    assert not refusal("carts", VALUES, new, old, None)
    following = new._replace(version="later", level=OWN.protocol + 1)
    assert not refusal("carts", VALUES, following, old._replace(image=new), RUNNING)
