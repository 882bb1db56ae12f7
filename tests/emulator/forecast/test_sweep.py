"""Tests that a sweep judges every combination of settings, and names the best among those that a user can
choose."""

import json

import pytest

from emulator.forecast.job import changed
from emulator.forecast.sweep import Plan, axis
from emulator.forecast.sweep_report import best_of, page
from ftruntime.protocol.errors import ConfigError

from .made_up import PAPER, ROOT, run
from .test_command import _fthsdp

SWEEP = [("layout.replicas", (4, 8, 12)), ("failures.mtbf_minutes", (9.0, 18.0))]


def _swept(job=PAPER, axes=SWEEP, effective=lambda job: 0.9 + job.layout.replicas / 1000):
    plan = Plan(job, axes)
    return plan.swept([run(task.seed, effective(task.job)) for task in plan.tasks])


@pytest.mark.parametrize(
    "text, place, values",
    [
        ("replicas=4,8", "layout.replicas", (4, 8)),
        ("mtbf=9,1.5e1", "failures.mtbf_minutes", (9.0, 15.0)),
        ("runtime.catch_up=tap, zeros", "runtime.catch_up", ("tap", "zeros")),
    ],
)
def test_a_setting_is_found_by_its_name_or_a_prefix(text, place, values):
    assert axis(PAPER, text) == (place, values)


@pytest.mark.parametrize(
    "text, said",
    [
        ("replicas", "--vary replicas does not fit; write a setting and its values"),
        ("replica=5", "--vary layout.replicas=5: layout.replicas 5 does not divide cluster.gpus 98,304"),
        ("replicas=few", "--vary layout.replicas=few does not fit: expected int"),
        (
            "host=3",
            "--vary host could be cluster.hosts_per_rack or cluster.host_memory_gib or cluster.host_gbps",
        ),
        ("replicsa=3", "--vary replicsa is no setting; did you mean replicas?"),
    ],
)
def test_a_mistake_in_a_sweep_gives_a_one_line_error(text, said):
    with pytest.raises(ConfigError) as raised:
        axis(PAPER, text)
    assert str(raised.value).startswith(said)


def test_the_best_setting_is_chosen_over_all_failure_rates():
    swept = _swept()
    assert len(swept.points) == 6 and swept.best == {"layout.replicas": 12}
    assert best_of(swept) == "12 replicas"


def test_a_combination_that_does_not_fit_is_neither_run_nor_best():
    job = changed(PAPER, "cluster.hbm_gib", 45.0)  # enough for 4 and 8 replicas
    swept = _swept(job)
    fits = {point.values[0]: point.answer.effective is not None for point in swept.points}
    assert fits == {4: True, 8: True, 12: False} and swept.best == {"layout.replicas": 8}


def test_there_is_no_best_setting_if_none_fits():
    swept = _swept(changed(PAPER, "cluster.hbm_gib", 20.0))
    assert swept.best is None and best_of(swept) == ""
    assert "No combination is sound" in page(swept, "fthsdp sweep")


def test_varying_only_failure_settings_names_no_best_setting():
    assert best_of(_swept(axes=SWEEP[1:])) == "sound"


def test_the_page_has_a_curve_for_each_rate_of_failures():
    text = page(_swept(), "fthsdp sweep")
    figures = text.partition('id="figures">')[2].partition("</script>")[0]
    curves = json.loads(figures)["effective"]["data"]
    assert [curve["name"] for curve in curves] == ["mtbf minutes 9", "mtbf minutes 18"]
    assert all(len(curve["y"]) == 3 for curve in curves)


def test_the_sweep_command_writes_its_page_and_needs_something_to_vary(tmp_path, capsys):
    """Nothing is emulated, since nothing fits: then it is quick."""
    (tmp_path / "job.yaml").write_text(
        "{cluster: {gpus: 8, hbm_gib: 9}, model: {parameters: 1e9}, layout: {replicas: 2}}"
    )
    words = ["sweep", tmp_path / "job.yaml", "--out", tmp_path / "out"]
    status, out, _ = _fthsdp(capsys, *words, "--vary", "replicas=2,4")
    assert status == 1 and "does not fit" in out and "no settings are sound" in out
    assert "min_replicas used" in out
    assert {path.name for path in (tmp_path / "out").iterdir()} == {"sweep.html", "sweep.json"}
    status, _, err = _fthsdp(capsys, *words)
    assert status == 2 and "nothing to vary" in err


@pytest.mark.parametrize(
    "threshold, status, last_line",
    [
        ("60%", 0, "best: 12 replicas"),
        ("99%", 1, "NO-GO: no combination passes every check; closest: 12 replicas"),
    ],
)
def test_a_sweep_fails_if_every_combination_misses_the_threshold(
    tmp_path, capsys, monkeypatch, threshold, status, last_line
):
    def made_up_runs(tasks, *how):
        return [run(task.seed, 0.9 + task.job.layout.replicas / 1000) for task in tasks]

    monkeypatch.setattr("fthsdp.commands.sweep.carry_out", made_up_runs)
    words = ["--vary", "replicas=8,12", "--set", f"accept.effective_training_time={threshold}"]
    found, out, _ = _fthsdp(capsys, "sweep", ROOT / "examples/jobs/paper-98k.yaml", *words, "--out", tmp_path)
    assert found == status and out.splitlines()[-2] == last_line
    assert ('class="verdict no-go"' in (tmp_path / "sweep.html").read_text()) == bool(status)
    assert json.loads((tmp_path / "sweep.json").read_text())["best"] == {"layout.replicas": 12}
