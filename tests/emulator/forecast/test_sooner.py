"""Every part of an answer puts the systems in one order, and the verdict says when fthsdp is not first."""

import io
import json
import re
from itertools import pairwise
from random import Random

import pytest
from rich.console import Console

from emulator.forecast import report, sweep_report, terminal
from emulator.forecast.answer import answer
from emulator.forecast.capacity import capacity
from emulator.forecast.compare import OURS, PUBLISHED, SYNCHRONOUS
from emulator.forecast.job import changed
from emulator.forecast.job_file import read_job
from emulator.forecast.labels import label
from emulator.forecast.more_replicas import more_replicas
from emulator.forecast.sweep import Plan

from .made_up import GOOD, PAPER, ROOT, judged, run, run_of

SHORT_STEPS = "{cluster: {gpus: 1024}, model: {parameters: 7.5B, step: 0.9 s}, layout: {replicas: 2}}"


@pytest.fixture(autouse=True)
def only_what_is_compared(monkeypatch):
    monkeypatch.setattr("plotly.offline.get_plotlyjs", str)


def job_of(folder, text):
    (folder / "job.yaml").write_text(text)
    return read_job(folder / "job.yaml")


def printed(show, found):
    console = Console(file=io.StringIO(), width=120)
    show(found, console)
    return console.file.getvalue()


def drawn_job(chance):
    def spread(low, high):
        return round(low * (high / low) ** chance.random(), 2)

    return json.dumps(
        {
            "cluster": {"gpus": chance.choice([64, 1024, 16_384])},
            "model": {"parameters": chance.choice(["1B", "7.5B", "70B"]), "step": f"{spread(0.04, 30)} s"},
            "layout": {"replicas": chance.choice([1, 2, 4, 8]), "spare_hosts": chance.choice([8, 200])},
            "runtime": {"checkpoint_every": chance.choice([100, 5000])},
            "failures": {"mtbf": f"{spread(1, 2000)} h", "restart": f"{spread(20, 900)} s"},
            "checkpoints": chance.choice([{}, {"pause_seconds": 2}, {"minutes_between": 240}]),
            "plan": {"days": spread(1, 90), "gpu_hour_price": 2, "maintenance_hours": chance.choice([0, 8])},
        }
    )


def test_comparison_days_and_gpu_hours_give_one_order_for_drawn_jobs(tmp_path):
    chance, behind = Random(0), []
    for _ in range(60):
        text = drawn_job(chance)
        found = judged(job_of(tmp_path, text))
        rows = sorted(zip(found.systems, found.plan.bills, strict=True), key=lambda row: -row[0].effective)
        for (ahead, cheaper), (later, dearer) in pairwise(rows):
            if ahead.effective > max(later.effective, 1e-5) * (1 + 1e-9):
                assert cheaper.days < dearer.days and cheaper.cost < dearer.cost, text
                assert cheaper.gpu_hours_lost < dearer.gpu_hours_lost, text
        for row in found.systems:
            assert row.effective + row.commit + row.stalled + row.away == pytest.approx(1), text
        plain, *_, ours = found.systems
        assert ours.effective == pytest.approx(found.effective.mean), text
        assert bool(found.sooner) == (plain.effective > ours.effective), text

        shown = printed(terminal.show, found)
        assert ("Does not pay" in shown) == bool(found.sooner), text
        for row in found.systems:
            assert re.search(rf"^ +{re.escape(label(row.name))} +{max(0, row.effective):.1%}", shown, re.M)
        behind.append(found.sooner and "commit" in found.sooner.text)
    assert all(behind.count(kind) >= 5 for kind in (None, True, False)), "ahead, or behind for either cause"


def test_the_commit_counts_against_the_threshold(tmp_path):
    found = judged(changed(job_of(tmp_path, SHORT_STEPS), "model.step_seconds", 0.29))
    assert not found.go and found.effective.mean == pytest.approx(1 - 0.03108 / 0.29, abs=0.001)
    first, *rest = printed(terminal.show, found).splitlines()
    assert "goodput 89.2%" in first and any("What to do" in line and "accumulation" in line for line in rest)


def test_a_go_with_short_steps_says_what_ends_sooner_and_what_to_do(tmp_path):
    found = judged(job_of(tmp_path, SHORT_STEPS))
    plain, *_, ours = found.plan.bills
    assert found.go and found.effective.mean == pytest.approx(1 - 0.03108 / 0.9, abs=0.001)
    assert (found.sooner.system, found.sooner.days) == (SYNCHRONOUS, ours.days - plain.days)
    shown = printed(terminal.show, found)
    line = shown.splitlines()[1]
    assert f"{24 * found.sooner.days:.3g} h sooner" in line and "CI" not in line
    assert "fthsdp launch" in re.search("What to do: .*", shown)[0]
    page = report.page(found, GOOD[0].history, "fthsdp validate")
    assert (
        f"{24 * found.sooner.days:.3g} h sooner" in page.partition('id="decision"')[2].partition("</tr>")[0]
    )
    (bars, *_) = json.loads(page.partition('id="figures">')[2].partition("</script>")[0])["systems"]["data"]
    trains = dict(zip(bars["y"], bars["x"], strict=True))
    assert trains[label(SYNCHRONOUS)] > trains[label(OURS)]


def test_fthsdp_pays_from_the_step_that_the_line_names(tmp_path):
    job = job_of(tmp_path, SHORT_STEPS)
    step_s = float(re.search(r"steps of about ([\d.]+) s", judged(job).sooner.text)[1])
    assert "within the 95% CI" in judged(changed(job, "model.step_seconds", 0.997 * step_s)).sooner.text
    assert judged(changed(job, "model.step_seconds", 1.01 * step_s)).sooner is None


def test_rollbacks_are_named_if_they_and_not_the_commit_put_fthsdp_behind():
    settings = ["failures.mtbf=8h", "runtime.checkpoint_every=2000"]
    found = judged(read_job(ROOT / "examples/jobs/one-replica.yaml", settings=settings))
    assert "runtime.checkpoint_every" in found.sooner.text and "commit" not in found.sooner.text


def test_the_papers_job_pays_and_keeps_the_published_figures():
    found = answer(PAPER, capacity(PAPER), GOOD, run())
    trains = {row.name: row.effective for row in found.systems}
    assert found.sooner is None
    assert (trains[SYNCHRONOUS], trains[PUBLISHED]) == pytest.approx((0.44, 0.80), abs=0.01)


@pytest.mark.parametrize(
    ("axes", "named"),
    [
        ([("layout.replicas", (2, 4))], ["4 replicas"]),
        (
            [("layout.replicas", (2, 4)), ("failures.mtbf_minutes", (600.0, 6000.0))],
            ["4 replicas, 6000 mtbf minutes"],
        ),
        ([("failures.mtbf_minutes", (600.0, 6000.0))], ["6000 mtbf minutes"]),
    ],
)
def test_a_sweep_shows_both_durations_and_says_when_its_best_does_not_pay(tmp_path, axes, named):
    plan = Plan(changed(job_of(tmp_path, SHORT_STEPS), "accept.lost_steps", 1000), axes)
    swept = plan.swept([run_of(task.job) for task in plan.tasks])
    for text in (printed(sweep_report.show, swept), sweep_report.page(swept, "fthsdp sweep")):
        assert re.findall(r"Does not pay with (.*?):", text) == named
        for point in swept.points:
            plain, *_, ours = point.answer.plan.bills
            assert f"{ours.days:.1f} ({plain.days:.1f})" in text


def test_more_replicas_do_not_pay_if_their_longer_commit_costs_more_than_they_save():
    def verdict(step):
        settings = ["failures.mtbf=3h", "model.parameters=0.1B", f"model.step={step}"]
        return more_replicas(read_job(ROOT / "examples/jobs/one-replica.yaml", settings=settings))

    assert verdict("3s").startswith("they pay") and verdict("0.3s").startswith("they hardly pay")
