"""Tests of the model of many machines. With fixed prices, no result depends on real time."""

import json
from dataclasses import asdict, replace
from pathlib import Path
from xml.etree import ElementTree

import pytest

from benchmarks.questions.throughput_by_machines import light_load, upgrade
from benchmarks.questions.throughput_by_machines.__main__ import SECTIONS, main
from benchmarks.questions.throughput_by_machines.cores import ModelError, new_model
from benchmarks.questions.throughput_by_machines.fitting import Group, fit_prices, least_squares
from benchmarks.questions.throughput_by_machines.meters import CLIENT, ROLES, Priced, Prices
from benchmarks.questions.throughput_by_machines.throughput import control, gains
from benchmarks.questions.throughput_by_machines.trial import Trial

pytestmark = pytest.mark.slow

PRICES = Prices(4e-6, 1e-6, 1e-6, dict.fromkeys(ROLES, 0.5e-6), dict.fromkeys(ROLES, 5e-9))
SMALL = Trial(PRICES, (3, 6), clients=1, callers=8, operations=800, meter_type=Priced)


def call_10_000_times() -> None:
    for _ in range(10_000):
        abs(0)


def test_cpu_work_delays_only_the_simulated_process_that_does_it() -> None:
    with new_model() as model:
        model.meter, ended = Priced(PRICES), {}
        for turns in (2, 1, 0):
            core = model.spawn(CLIENT, "host", "zone")
            for turn in range(turns):
                model.after(turn * 0.001, core, call_10_000_times)
            model.after(0.002, core, lambda turns=turns: ended.update({turns: model.now}))
        model.wait(0.1)
    assert ended == pytest.approx({2: 0.010, 1: 0.005, 0: 0.002}, rel=0.02)


def test_exception_in_a_simulated_process_aborts_the_simulation() -> None:
    with new_model() as model, pytest.raises(ModelError, match="ZeroDivisionError"):
        model.spawn(CLIENT, "host", "zone").call_soon(divmod, 1, 0)
        model.wait(0.1)


def test_independent_clusters_scale_linearly() -> None:
    points = control(SMALL)
    assert gains(points) == [pytest.approx(2, abs=0.15)]
    assert not any(point.latencies.failed for point in points.values())


def test_least_squares_fit_finds_the_cpu_cost_per_call_and_per_byte() -> None:
    work = (10, 0), (20, 300), (30, 6000)
    groups = [Group(CLIENT, 5, calls, size, 3 * calls + 0.01 * size) for calls, size in work]
    assert least_squares(groups) == pytest.approx((3, 0.01))


def test_command_plots_the_scaling_curve_and_prints_the_smallest_speedup(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    prices, svg = tmp_path / "prices.json", tmp_path / "curve.svg"
    prices.write_text(json.dumps(asdict(PRICES)))
    small = "curve --machines 3,6 --clients 1 --callers 4 --operations 300 --seconds 0"
    main([*small.split(), "--prices", str(prices), "--svg", str(svg)])
    *_, three, six, _, last = capsys.readouterr().out.splitlines()
    slow, fast = (float(row.split("|")[2].replace(",", "")) for row in (three, six))
    assert "model" in last
    assert float(last.split()[-1]) == pytest.approx(fast / slow, abs=0.03)
    assert len(ElementTree.parse(svg).findall("{*}circle")) == 4


def test_fitted_cpu_cost_per_call_is_nonzero_for_nodes_coordinators_and_clients() -> None:
    assert all(fit_prices(operations=500).call_s.values())


@pytest.mark.parametrize("name", sorted(SECTIONS.keys() - {"control", "curve", "upgrade"}))
def test_each_part_of_the_benchmark_prints_a_results_table(
    name: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(light_load, "CLIENTS", 2)
    monkeypatch.setattr(light_load, "MOVED_KEYS", 100)
    SECTIONS[name](replace(SMALL, machines=[4]))
    assert capsys.readouterr().out.splitlines()[-1].startswith("| 4 | ")


def test_upgrade_of_200_machines_takes_few_groups() -> None:
    ring, view, _ = upgrade.grown(200, zones=3)
    assert 22 <= len([*upgrade.steps_s(ring, view, 0, upgrade.Parts(0, 0, 0, 0))]) <= 30
