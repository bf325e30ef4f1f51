"""`exact.first_seen` in Ray tasks that are run again, and in Ray Data."""

from __future__ import annotations

import os
import warnings
from concurrent.futures import ThreadPoolExecutor

import pytest
import ray

pytestmark = pytest.mark.ray


def test_task_that_is_run_again_gets_its_keys_again(cluster, tmp_path):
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


def test_thread_that_ray_does_not_know_is_warned_unless_it_names_its_calls(cluster):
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
def test_dataset_loses_no_row_if_a_worker_dies_after_claiming_it(cluster, tmp_path):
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
