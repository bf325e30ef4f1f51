"""Tests of how the Redis port appears in the status, the summary, `top` and the metrics."""

from urllib.parse import unquote, urlsplit

import pytest

from cli.monitor.screen import render_screen
from dynamo_ray.add_ons.redis.admin.status import RedisStatus, redis_status
from dynamo_ray.errors import BadRequestError, UnavailableError
from dynamo_ray.monitor.exposition import render_metrics
from dynamo_ray.monitor.history import History
from dynamo_ray.monitor.summary import RedisLoad, chart_series, summary_json, summary_of
from tests.monitor.samples import coordinator, counts, sample, with_redis

STANDBY = with_redis("c2", is_taken=True)


def test_status_has_one_url_per_machine_and_no_warning_for_standby_coordinators() -> None:
    other = with_redis("c3", "fd00::2", tls=True, connections=1, commands=5, scripts=False)
    assert redis_status([STANDBY, with_redis(connections=2, commands=7), other]) == RedisStatus(
        6379, ["redis://10.0.0.1:6379", "rediss://[fd00::2]:6379"], 3, 12, False, []
    )
    assert redis_status([coordinator()]) == RedisStatus()


@pytest.mark.parametrize(
    ("pool", "problem"),
    [
        ([STANDBY], "10.0.0.1: another program uses port 6379 of 10.0.0.1 (Redis and Ray's head"),
        ([STANDBY, with_redis("c3", "10.0.0.2")], "cannot connect to 10.0.0.1: another program"),
        ([STANDBY, coordinator(state="silent", address="10.0.0.1:1")], "c1 hangs and may hold"),
        ([with_redis(listening=False, problem="no permission")], "10.0.0.1: no permission"),
        ([coordinator(), with_redis("c2")], "different Redis ports (c1: off; c2: 6379)"),
    ],
)
def test_status_lists_each_redis_port_problem_once(pool, problem) -> None:
    [found] = redis_status(pool).problems
    assert problem in found


def test_coordinator_that_is_down_is_not_reported_as_a_redis_port_problem() -> None:
    assert not redis_status([coordinator(state="down"), with_redis("c2")]).problems


def test_building_the_redis_url_embeds_the_token_or_raises_if_the_port_is_closed() -> None:
    url = urlsplit(redis_status([with_redis()]).url_with("a/b@c\n"))
    assert (url.username, unquote(url.password), url.hostname) == ("default", "a/b@c", "10.0.0.1")
    with pytest.raises(BadRequestError, match="is off; switch it on"):
        RedisStatus().url_with("t")
    with pytest.raises(UnavailableError, match="another program uses port 6379"):
        redis_status([STANDBY]).url_with("t")


def history_of(*pool) -> History:
    history = History()
    for at in range(1, 4):
        commands = [["get", 30 * at], ["set", 10 * at]]
        metrics = {"c1": counts(dynamo_redis_commands_total=commands)}
        history.add(sample(at, coordinators=[*pool], metrics=metrics))
    return history


def screen_of(history: History) -> list[str]:
    lines = render_screen(summary_of(history), chart_series(history), 120)
    return [" ".join(line.plain.split()) for line in lines]


def test_monitoring_shows_the_redis_urls_connection_count_and_command_rate() -> None:
    history = history_of(with_redis(connections=3), STANDBY)
    assert summary_of(history).redis == RedisLoad(6379, ["redis://10.0.0.1:6379"], 3, 40.0)
    assert summary_json(history)["redis"]["rate"] == 40.0
    assert summary_of(history).health.level == "good"
    assert "Redis, 3 connections 40/s redis://10.0.0.1:6379" in screen_of(history)
    assert 'dynamo_redis_listeners{cluster="shop"} 1\n' in render_metrics(history.now)


def test_closed_port_is_a_warning_and_a_metric() -> None:
    history = history_of(with_redis(is_taken=True))
    level, sentence, more = summary_of(history).health
    assert level == "warn" and sentence.startswith("Redis clients cannot connect;")
    assert "another program uses port 6379" in more
    assert 'dynamo_redis_problems{cluster="shop"} 1\n' in render_metrics(history.now)


def test_monitoring_does_not_mention_redis_if_the_redis_port_is_disabled() -> None:
    history = History()
    history.add(sample(1))
    assert summary_json(history)["redis"] is None
    assert "redis" not in (render_metrics(history.now) + "".join(screen_of(history))).lower()
