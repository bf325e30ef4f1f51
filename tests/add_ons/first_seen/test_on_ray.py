"""`exact.first_seen` in Ray tasks that are run again, and in Ray Data."""

from __future__ import annotations

import multiprocessing
import os
import subprocess
import sys
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import ray

import dynamo_ray

pytestmark = pytest.mark.ray


@pytest.fixture
def cluster(real_cluster):
    return real_cluster


def test_retried_task_is_not_told_that_the_keys_of_its_first_attempt_are_duplicates(
    cluster, tmp_path
):
    @ray.remote(retry_exceptions=True, max_retries=1)
    def work(client):
        calls = [client.exact.first_seen(keys, name="task") for keys in (["a", "b"], ["b", "c"])]
        if not (tmp_path / "failed").exists():
            (tmp_path / "failed").touch()
            raise ValueError
        return calls

    with cluster.connect(timeout_s=10) as client:
        client.exact.first_seen(["a"], name="task")
        assert ray.get(work.remote(client), timeout=120) == [[False, True], [False, True]]
        assert ray.get(work.remote(client), timeout=120) == [[False, False], [False, False]]


def test_deduplication_warns_of_a_missing_idempotency_key_in_a_ray_tasks_background_thread(
    cluster,
):
    @ray.remote
    def work(client, call_id):
        with warnings.catch_warnings(record=True) as caught, ThreadPoolExecutor(1) as thread:
            warnings.simplefilter("always")
            thread.submit(client.exact.first_seen, ["a"], name="thread", call_id=call_id).result()
        return any("or pass call_id" in str(one.message) for one in caught)

    with cluster.connect(timeout_s=10) as client:
        assert ray.get(work.remote(client, None), timeout=120)
        assert not ray.get(work.remote(client, "named"), timeout=120)


@pytest.mark.slow
def test_dataset_deduplication_loses_no_row_if_a_worker_dies_after_marking_it_as_seen(
    cluster, tmp_path
):
    pytest.importorskip("pandas", reason="the extra `data` is not installed")
    import ray.data

    def new_rows(rows):
        rows = rows.filter(client.exact.first_seen(rows["url"], name="dataset"))
        if not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            os._exit(1)
        return rows

    pages = ray.data.from_items([{"url": f"/{n % 70}"} for n in range(200)], override_num_blocks=2)
    with cluster.connect(timeout_s=10) as client:
        unique = pages.map_batches(new_rows, batch_format="pyarrow", batch_size=30).take_all()
    assert sorted(row["url"] for row in unique) == sorted(f"/{n}" for n in range(70))


def test_deduplication_warns_that_it_cannot_detect_retries_of_nested_tasks_and_async_actors(
    cluster, capfd
):
    def warnings_of(client):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            client.exact.first_seen([])
        return " ".join(str(one.message) for one in caught)

    ask = ray.remote(num_cpus=0)(warnings_of)

    @ray.remote(num_cpus=0)
    class Parent:
        async def ask(self, client):
            return warnings_of(client), await ask.remote(client)

    with cluster.connect(timeout_s=10) as client:
        assert ray.get(ask.remote(client), timeout=120) == ""
        own, of_subtask = ray.get(Parent.remote().ask.remote(client), timeout=120)
    assert "async actor" in own and "a task submitted this task" in of_subtask
    await_output(capfd, "a task submitted this task")


@pytest.fixture(autouse=True)
def forget_earlier_output():
    """Keep Ray from holding a line back because the test before has shown the same one."""
    ray._private.ray_logging.stdout_deduplicator.flush()
    ray._private.ray_logging.stderr_deduplicator.flush()


def await_output(capfd, text):
    shown, gives_up_at = "", time.monotonic() + 60
    while text not in shown:  # although workers' logs are not shown here
        assert time.monotonic() < gives_up_at
        time.sleep(0.05)
        shown += "".join(capfd.readouterr())


def test_driver_is_warned_if_a_ray_tasks_subprocess_deduplicates_without_an_idempotency_key(
    cluster, capfd
):
    @ray.remote(num_cpus=0)
    def work():
        program = (
            "import dynamo_ray.add_ons.first_seen.client as f; f.prepare_call([], 'name', None)"
        )
        subprocess.run([sys.executable, "-c", program], check=True, capture_output=True, timeout=60)

    ray.get(work.remote(), timeout=120)
    await_output(capfd, "was started by a Ray task")


def test_forked_children_of_a_ray_task_deduplicate_keys_correctly_when_the_task_is_retried(
    cluster, tmp_path, capfd
):
    @ray.remote(max_calls=1, max_retries=1, num_cpus=0)
    def train(address, token):
        def work():
            import dynamo_ray

            exact = dynamo_ray.connect(address=address, token=token, timeout_s=10).exact
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                count = sum(exact.first_seen(range(100), name="forked"))
            results.put((count, any("may outlive it" in str(one.message) for one in caught)))

        fork = multiprocessing.get_context("fork")
        results = fork.Queue()
        for _ in range(2):
            fork.Process(target=work, daemon=True).start()
        counts = sorted(results.get(timeout=90) for _ in range(2))
        if not (tmp_path / "first").exists():
            (tmp_path / "first").write_text(repr(counts))
            os._exit(1)
        return repr(counts)

    second = ray.get(train.remote(cluster.addresses, cluster.token), timeout=180)
    assert (tmp_path / "first").read_text() == second == "[(0, True), (100, True)]"
    await_output(capfd, "was started by a Ray task")


@pytest.fixture
def data():
    return pytest.importorskip("ray.data", reason="the extra `data` is not installed")


def urls_of(dataset):
    return sorted(row["url"] for row in dataset.take_all())


def test_deduplicated_dataset_has_the_same_keys_each_time_it_is_executed(cluster, data, tmp_path):
    def die_once(rows):
        if not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            os._exit(1)
        return rows

    rows = [{"url": n % 70, "n": n} for n in range(200)]
    pages = data.from_items(rows, override_num_blocks=3).random_shuffle()
    with cluster.connect(timeout_s=10) as client:
        client.exact.first_seen(range(10), name="passes")
        unique = dynamo_ray.drop_seen(pages, cluster.name, column="url", name="passes")
        assert unique.rename_columns(["link", "n"]).materialize().count() == 60
        assert urls_of(unique.map_batches(die_once, batch_size=7)) == list(range(10, 70))
        assert all(row in rows for row in unique.take_all())
        assert client.exact.first_seen([69, 70], name="passes") == [False, True]


@pytest.mark.slow
def test_deduplication_drops_rows_seen_by_an_earlier_call_unless_it_has_the_same_call_id(
    cluster, data
):
    def job(call_id, count, blocks=1):
        pages = data.from_items([{"url": n} for n in range(count)], override_num_blocks=blocks)
        return dynamo_ray.drop_seen(pages, cluster.name, column="url", name="jobs", call_id=call_id)

    first, second = job("monday", 200), job(None, 300)
    assert urls_of(first) == list(range(200)) and urls_of(second) == list(range(200, 300))
    assert urls_of(job("monday", 200, blocks=3)) == list(range(200))


@pytest.mark.slow
def test_dataset_deduplication_refuses_null_or_missing_keys_and_marks_none_as_seen(cluster, data):
    pages = data.from_items([{"url": "/a"}, {"url": None}])
    with pytest.raises(dynamo_ray.BadRequestError, match="no column 'link'; it has url"):
        dynamo_ray.drop_seen(pages, cluster.name, column="link")
    with pytest.raises(Exception, match="filter out nulls"):
        dynamo_ray.drop_seen(pages, cluster.name, column="url", name="nulls")
    assert dynamo_ray.drop_seen(pages.limit(0), cluster.name, column="url").count() == 0
    with cluster.connect(timeout_s=10) as client:
        assert client.exact.first_seen(["/a"], name="nulls") == [True]


@pytest.mark.slow
@pytest.mark.timeout(330)
def test_dataset_deduplication_loses_no_rows_when_ray_recomputes_a_lost_block(data, tmp_path):
    # Without this file, Ray's head asks for a cloud's metadata.
    (tmp_path / "ray_bootstrap_config.yaml").write_text("max_workers: 0\n")
    env = {name: text for name, text in os.environ.items() if not name.startswith("RAY_A")}
    env |= {"HOME": str(tmp_path), "DYNAMO_RAY_HOME": str(tmp_path / "home")}
    env |= {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": os.urandom(16).hex()}
    command = [sys.executable, Path(__file__).with_name("lost_block.py"), tmp_path]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=300)
    assert "rows: 50000" in done.stdout, done.stderr[-3000:]
