"""`exact.first_seen` in Ray tasks that are run again, and in Ray Data."""

from __future__ import annotations

import multiprocessing
import os
import subprocess
import sys
import time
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


def test_deduplication_needs_a_call_id_in_a_ray_tasks_background_thread(cluster):
    @ray.remote
    def work(client, call_id):
        with ThreadPoolExecutor(1) as thread:
            call = thread.submit(client.exact.first_seen, ["a"], name="thread", call_id=call_id)
            return call.result()

    with cluster.connect(timeout_s=10) as client:
        with pytest.raises(dynamo_ray.BadRequestError, match="or pass call_id"):
            ray.get(work.remote(client, None), timeout=120)
        assert ray.get(work.remote(client, "named"), timeout=120) == [True]


@pytest.mark.slow
def test_deduplication_needs_a_call_id_in_ray_data(cluster, data):
    def new_rows(rows):
        return rows.filter(client.exact.first_seen(rows["url"], name="dataset"))

    with cluster.connect(timeout_s=10) as client:
        with pytest.raises(Exception, match="drop_seen"):
            data.from_items([{"url": "/a"}]).map_batches(new_rows, batch_format="pyarrow").take()
        assert client.exact.first_seen(["/a"], name="dataset") == [True]


def test_deduplication_needs_a_call_id_in_nested_tasks_and_async_actors(cluster):
    def refusal_of(client):
        try:
            client.exact.first_seen([])
        except dynamo_ray.BadRequestError as error:
            return str(error)
        return ""

    ask = ray.remote(num_cpus=0)(refusal_of)

    @ray.remote(num_cpus=0)
    class Parent:
        async def ask(self, client):
            return refusal_of(client), await ask.remote(client)

    with cluster.connect(timeout_s=10) as client:
        assert ray.get(ask.remote(client), timeout=120) == ""
        own, of_subtask = ray.get(Parent.remote().ask.remote(client), timeout=120)
    assert "async actor" in own and "a task submitted this task" in of_subtask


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


def test_subprocess_of_a_task_needs_a_call_id_and_its_warnings_reach_the_driver(cluster, capfd):
    @ray.remote(num_cpus=0)
    def work():
        program = (
            "import dynamo_ray.add_ons.first_seen.ray_task as f; f.warn('beware'); f.current_run()"
        )
        command = [sys.executable, "-c", program]
        return subprocess.run(command, capture_output=True, text=True, timeout=60).stderr

    assert "BadRequestError: first_seen" in ray.get(work.remote(), timeout=120)
    await_output(capfd, "beware")


def test_forked_child_of_a_ray_task_needs_a_call_id(cluster):
    @ray.remote(max_calls=1, num_cpus=0)
    def train(address, token):
        def work():
            import dynamo_ray

            exact = dynamo_ray.connect(address=address, token=token, timeout_s=10).exact
            with pytest.raises(dynamo_ray.BadRequestError, match="may outlive it"):
                exact.first_seen(range(100), name="forked")
            results.put(sum(exact.first_seen(range(100), name="forked", call_id="batch")))

        fork = multiprocessing.get_context("fork")
        results = fork.Queue()
        fork.Process(target=work, daemon=True).start()
        return results.get(timeout=90)

    assert ray.get(train.remote(cluster.addresses, cluster.token), timeout=180) == 100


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
