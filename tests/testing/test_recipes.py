"""Runs the text of docs/using/recipes.md under races and faults."""

import pickle
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from datetime import date
from decimal import Decimal
from types import ModuleType, SimpleNamespace
from uuid import UUID

import cloudpickle
import numpy
import pyarrow
import pytest

from dynamo_ray import (
    BatchError,
    Client,
    ConditionFailedError,
    ExactKeys,
    OperationTimeoutError,
    UnavailableError,
    last_write_wins,
)
from tests.testing.pages import code_of

pytestmark = pytest.mark.extended


@pytest.fixture
def cluster(dynamo_ray_cluster):
    return dynamo_ray_cluster


@pytest.fixture
def page(cluster):
    module = ModuleType("recipes")
    exec(code_of("recipes.md"), vars(module))
    return module


def after_next(monkeypatch, method, act, kind=ExactKeys):
    """Call `act` once, between the next call of `method` and its return."""
    original = getattr(kind, method)

    def interrupted(*arguments, **options):
        monkeypatch.setattr(kind, method, original)
        result = original(*arguments, **options)
        act()
        return result

    monkeypatch.setattr(kind, method, interrupted)


def lose_the_reply():
    raise OperationTimeoutError(0, 0, True, "the reply was lost")


def test_cart_counts_each_click_once(page, cluster, monkeypatch):
    with ThreadPoolExecutor(4) as threads:
        clicks = threads.map(lambda at: page.add_to_cart("ada", "milk", str(at)), range(40))
        next(clicks)
        cluster.kill("n1")
        list(clicks)
    after_next(monkeypatch, "put", lose_the_reply, Client)
    with pytest.raises(OperationTimeoutError):
        page.add_to_cart("ada", "tea", "again")
    page.add_to_cart("ada", "tea", "again")
    assert page.cart_of("ada") == {"milk": 40, "tea": 1}


def test_cart_takes_a_click_where_no_node_has_it(page, cluster):
    page.add_to_cart("ada", "milk", 1)
    cluster.split(owners=False)
    page.add_to_cart("ada", "tea", 2)
    cluster.heal()
    assert page.cart_of("ada") == {"milk": 1, "tea": 1}


def test_cart_takes_clicks_on_both_sides_of_a_split(page, cluster):
    page.add_to_cart("ada", "milk", 1)
    cluster.split()
    page.remove_from_cart("ada", "milk")
    for cart in "ada", "new":
        page.add_to_cart(cart, "tea", 2)
    cluster.switch_side()
    for cart in "ada", "new":
        page.add_to_cart(cart, "tea", 3)
    cluster.heal()
    assert page.cart_of("ada") == page.cart_of("new") == {"tea": 2}
    page.add_to_cart("ada", "milk", 1)  # a late repetition of the removed click
    page.add_to_cart("ada", "milk", 4)
    assert page.cart_of("ada") == {"milk": 1, "tea": 2}
    assert len(page.carts.get(page.key_of("cart", "ada")).values) == 1


@pytest.fixture
def pass_hours(page, cluster):
    """Give the recipes a clock that begins at a full hour, and return a function that moves it."""
    now = [500_000 * 3600]
    page.time = SimpleNamespace(time=lambda: now[0])

    def move(hours):
        now[0] += hours * 3600
        cluster.advance(max(hours, 0) * 3600)

    return move


def sell(sales, *items):
    for item in items:
        sales.count(item)
    sales.save()


def bestsellers(page):
    page.publish_bestsellers()
    return page.store.with_options(resolver=last_write_wins).get("bestsellers").value


def test_bestsellers_count_every_sale_of_racing_threads(page, cluster):
    def work(at):
        sales = page.Sales()
        for sold in range(25):
            sell(sales, "milk")
            if (at, sold) == (0, 5):
                cluster.kill("n1")

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(work, range(4), timeout=200))
    assert bestsellers(page) == [("milk", 100)]


def test_bestsellers_count_on_both_sides_of_a_split(page, cluster, pass_hours):
    here, there, moving = page.Sales(), page.Sales(), page.Sales()
    sell(moving, "milk")
    cluster.split()
    sell(here, "milk", "tea")
    sell(moving, "milk")
    cluster.switch_side()
    with pytest.raises(UnavailableError):
        page.exact.add("milk")
    sell(there, "milk", "eggs")
    sell(moving, "tea")
    cluster.heal()
    assert bestsellers(page) == [("milk", 4), ("tea", 2), ("eggs", 1)]


def test_bestsellers_count_where_no_node_has_the_totals(page, cluster, pass_hours):
    sales = page.Sales()
    sell(sales, "milk")
    cluster.split(owners=False)
    sell(sales, "milk")
    sell(sales, "tea")
    cluster.heal()
    assert len(page.counts.get(sales.key).values) == 2
    assert bestsellers(page) == [("milk", 2), ("tea", 1)]


def test_bestsellers_count_a_repeated_put_once(page, pass_hours, monkeypatch):
    sales = page.Sales()
    after_next(monkeypatch, "update", lose_the_reply, Client)
    with pytest.raises(OperationTimeoutError):
        sell(sales, "milk", "milk")
    sales.save()
    assert bestsellers(page) == [("milk", 2)]


def test_bestsellers_keep_the_sales_of_an_hour_that_ends_in_an_outage(page, cluster, pass_hours):
    sales, nodes = page.Sales(), ("n1", "n2", "n3")
    for node in nodes:
        cluster.kill(node)
    with pytest.raises(UnavailableError):
        sell(sales, "milk")
    for node in nodes:
        cluster.restart(node)
    pass_hours(1)
    sell(sales, "milk")
    pass_hours(-1)  # a clock that is set back must not make the totals fall
    sell(sales, "milk")
    assert bestsellers(page) == [("milk", 3)]


def test_bestsellers_cover_a_day_and_stay_bounded(page, pass_hours):
    sales = page.Sales()
    for hour in range(30):
        pass_hours(1)
        sell(sales, "milk", f"paper {hour}")
    ranking = bestsellers(page)
    assert ranking[0] == ("milk", 24) and len(ranking) == 10
    assert len(list(page.store.keys("sales:"))) <= 25 and not sales.unsaved
    pass_hours(0.9)
    sell(sales, "tea")
    pass_hours(23.2)  # its key still lives, but its hour has left the list
    assert list(page.store.keys("sales:")) and bestsellers(page) == []
    pass_hours(1)
    assert not list(page.store.keys("sales:"))


ODD_NAMES = "", "x" * 5000, "Zoë \0", 0, numpy.int64(1), UUID(int=7), b"\xff"


def test_recipes_take_any_name_or_id(page):
    assert page.user_of(None) is page.user_of("\udcff") is None
    for at, name in enumerate(ODD_NAMES):
        assert page.cart_of(name) == {} and page.user_of(name) is None
        for click_id in name, str(name):
            page.add_to_cart(name, name, click_id)
        assert page.cart_of(name) == {name: 1}
        page.log_out(name)
        assert page.user_of(page.log_in(name)) == name
        assert page.computed_once(name, lambda at=at: at) == at
        assert page.Total(name).add(0, [at]) == at


def test_recipes_refuse_an_id_that_others_could_share(page):
    for name in None, numpy.arange(2000):
        for arguments in (name, "milk", 1), ("ada", "milk", name):
            with pytest.raises(TypeError, match="as its id"):
                page.add_to_cart(*arguments)
        with pytest.raises(TypeError, match="as its id"):
            page.computed_once(name, int)


def test_sum_of_narrow_numbers_does_not_overflow(page):
    assert page.Total("sales").add(0, numpy.array([200, 100], "uint8")) == 300


def test_all_callers_get_the_computed_value_as_it_was(page):
    values = {2026: 5}, (1, 2), {1}, None, 0, [], float("nan"), date(2026, 1, 2), numpy.arange(3)
    for at, value in enumerate(values):
        compute = iter([value]).__next__  # a second call would raise
        assert [repr(page.computed_once(at, compute)) for _ in range(2)] == [repr(value)] * 2
    counts = defaultdict(lambda: 7)  # the codec does not keep such a factory
    assert page.computed_once("counts", lambda: counts).default_factory is None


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


@pytest.mark.parametrize("number", [int, Decimal, numpy.int64])
def test_actor_refuses_a_batch_after_a_gap(page, number):
    total = page.Total("sales")
    total.add(0, [number(1)])
    with pytest.raises(ValueError, match="batch 1 is missing"):
        total.add(2, [number(100)])
    assert [total.add(1, [number(10)]), page.Total("sales").add(2, [number(100)])] == [11, 111]


def test_keys_behave_like_the_dict_of_an_actor(page):
    with ThreadPoolExecutor(4) as threads:
        assert sorted(threads.map(page.new_job, [{}] * 3)) == [1, 2, 3]
        list(threads.map(lambda name: page.change_job(2, **{name: 1}), "abcd"))
    assert page.all_jobs() == {1: {}, 2: dict.fromkeys("abcd", 1), 3: {}}


@pytest.fixture
def version(monkeypatch):
    """A function that makes a stand-in for a Dataset, whose tasks run in this process."""
    write_to = "dynamo_ray.actors.ray_data.datasets.write_to"
    monkeypatch.setattr(write_to, lambda data, write: (write([one]) for one in data.blocks))

    def dataset(day, ids=range(20), between=lambda: None):
        def blocks():
            for some in ids[:10], ids[10:]:
                yield pyarrow.table({"id": list(some), "day": [day] * len(some)})
                between()

        return SimpleNamespace(blocks=blocks(), write_datasink=None, schema=lambda **_: None)

    return dataset


def tables_of(page):
    recorded = {key.split(b":")[3] for key in page.exact.keys("dynamo-ray:columns:")}
    assert recorded == {key.split(b":")[1] for key in page.store.keys("features:")}
    return len(recorded)


def test_table_is_switched_without_a_missed_or_mixed_look_up(page, cluster, version):
    def days():
        return {page.features_of(user)["day"] for user in range(20)}

    assert page.features_of(1) is None
    page.publish_features(version(1))
    cluster.kill("n1")
    seen = []
    page.publish_features(version(2, between=lambda: seen.append(days())))
    assert seen == [{1}, {1}] and days() == {2}
    assert page.features_of(20) is None and tables_of(page) == 1


def test_look_up_follows_a_switch_that_drops_its_version(page, version, monkeypatch):
    page.publish_features(version(1))
    after_next(monkeypatch, "get", lambda: page.publish_features(version(2)))
    assert page.features_of(7) == {"id": 7, "day": 2}


def test_failed_or_overtaken_job_leaves_only_the_served_table(page, version, monkeypatch):
    page.publish_features(version(1))
    with pytest.raises(BatchError):
        page.publish_features(version(2, [*range(15), None]))
    assert page.features_of(7)["day"] == 1 and tables_of(page) == 1
    after_next(monkeypatch, "get", lambda: page.publish_features(version(4)))
    with pytest.raises(ConditionFailedError):
        page.publish_features(version(3))
    assert page.features_of(7)["day"] == 4 and tables_of(page) == 1
