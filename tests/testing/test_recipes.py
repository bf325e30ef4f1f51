"""Runs the text of docs/using/recipes.md under races and faults."""

import pickle
from concurrent.futures import ThreadPoolExecutor
from types import ModuleType

import cloudpickle
import pytest

from dynamo_ray import ConditionFailedError, ExactKeys, OperationTimeoutError, UnavailableError
from tests.testing.pages import code_of


@pytest.fixture
def cluster(dynamo_ray_cluster):
    return dynamo_ray_cluster


@pytest.fixture
def page(cluster):
    module = ModuleType("recipes")
    exec(code_of("recipes.md"), vars(module))
    return module


def after_next(monkeypatch, method, act):
    """Call `act` once, between the next call of an exact key's `method` and its return."""
    original = getattr(ExactKeys, method)

    def interrupted(*arguments, **options):
        monkeypatch.setattr(ExactKeys, method, original)
        result = original(*arguments, **options)
        act()
        return result

    monkeypatch.setattr(ExactKeys, method, interrupted)


def lose_the_reply():
    raise OperationTimeoutError(0, 0, True, "the reply was lost")


def test_cart_counts_each_click_once(page, cluster, monkeypatch):
    with ThreadPoolExecutor(4) as threads:
        clicks = threads.map(lambda at: page.add_to_cart("ada", "milk", str(at)), range(40))
        next(clicks)
        cluster.kill("n1")
        list(clicks)
    after_next(monkeypatch, "update", lose_the_reply)
    with pytest.raises(OperationTimeoutError):
        page.add_to_cart("ada", "tea", "again")
    page.add_to_cart("ada", "tea", "again")
    assert page.cart_of("ada") == {"milk": 40, "tea": 1}


def test_session_slides_and_ends_when_idle(page, cluster):
    session = page.log_in("ada")
    for _ in range(3):
        cluster.advance(1500)
        assert page.user_of(session) == "ada"
    cluster.advance(1850)
    assert page.user_of(session) is None


def test_no_request_undoes_a_logout(page, cluster, monkeypatch):
    for step in "get", "renew":
        session = page.log_in("ada")
        after_next(monkeypatch, step, lambda session=session: page.log_out(session))
        page.user_of(session)
        assert page.user_of(session) is None
    session = page.log_in("ada")
    cluster.split()
    page.log_out(session)
    cluster.switch_side()
    with pytest.raises(UnavailableError):
        page.user_of(session)
    cluster.heal()
    assert page.user_of(session) is None


def test_racing_callers_compute_once_after_one_has_failed(page):
    runs = []

    def compute():
        runs.append(None)
        return len(runs)

    with pytest.raises(ZeroDivisionError):
        page.computed_once("report", lambda: 1 / 0)
    with pytest.raises(page.dynamo_ray.ConditionFailedError):
        page.computed_once("report", lambda: page.exact.renew("absent", 1))
    with ThreadPoolExecutor(6) as threads:
        assert {*threads.map(lambda _: page.computed_once("report", compute), range(6))} == {1}
    assert len(runs) == 1


def test_paused_caller_gets_the_result_of_the_one_that_took_over(page, cluster):
    def pause():
        cluster.advance(31)
        assert page.computed_once("report", lambda: "first") == "first"
        return "late"

    assert page.computed_once("report", pause) == "first"


def test_actor_resumes_and_counts_each_batch_once(page, cluster, monkeypatch):
    old = page.Total("sales")
    assert old.add(0, [1, 2]) == 3
    cluster.kill("n2")
    new = pickle.loads(cloudpickle.dumps(page.Total))("sales")  # as Ray sends a class
    assert new.add(0, [1, 2]) == 3
    after_next(monkeypatch, "put", lose_the_reply)
    with pytest.raises(OperationTimeoutError):
        new.add(1, [10])
    assert [new.add(1, [10]), new.add(2, [100])] == [13, 113]
    with pytest.raises(ConditionFailedError):
        old.add(1, [10])
    assert page.Total("sales").add(3, []) == 113
