"""The files that a Trainer's script exports are compared with those of the baseline run."""

import shutil
from pathlib import Path

import pytest

from conformance.crashtest.exports import Exports
from conformance.crashtest.findings import Aspect
from conformance.crashtest.history import history_of
from conformance.crashtest.probe.tensors import summarise
from conformance.crashtest.records import AFTER_LOOP, Configured, Exported
from conformance.crashtest.run import Run, Submission

SCRIPTS = Path(__file__).parent / "scripts"
TRAINER = Configured(replicas=2, ranks=1, launched=True, constant_batch=True, stream_ends=())
BEST = [(2, 1.0), (4, 2.0)]


def exporting(folder, written):
    """Return a run that has ``written`` (step, weights) into one file, and its history."""
    (file := folder / "best.pt").write_text("weights")
    exports = [Exported(path=str(file), step=step, weights=summarise(value)) for step, value in written]
    return Run(folder, (), [Submission()], [TRAINER, *exports]), history_of([TRAINER])


@pytest.mark.parametrize(
    ("baseline", "written", "verdict"),
    [
        (BEST, [*BEST, (2, 1.0), (4, 2.0001)], ""),
        (BEST, [(2, 1.0), (6, 3.0)], None),
        (BEST, [(2, 1.0), (4, 2.5)], "the content of best.pt differs"),
        (BEST, [*BEST, (8, 2.0001)], "last written at step 8, and at step 4"),
        ([(4, 2.0), (AFTER_LOOP, 3.0)], BEST, "last written at step 4, and after the loop"),
    ],
    ids=["redone", "evaluation lost", "wrong", "overwritten", "stale"],
)
def test_an_export_may_be_missed_but_not_wrong(tmp_path, baseline, written, verdict):
    (found,) = Exports(*exporting(tmp_path, baseline), 1e-3).differences(*exporting(tmp_path, written))
    assert verdict in found if verdict else found == verdict


def test_an_export_that_varies_without_a_fault_is_named(tmp_path):
    exports = Exports(*exporting(tmp_path, BEST), 1e-3)
    exports.learn_from(*exporting(tmp_path, [(4, 2.5)]))
    assert exports.unjudged == ["best.pt"] and not list(exports.differences(*exporting(tmp_path, BEST)))


@pytest.mark.slow
def test_best_weights_that_a_restart_overwrites_are_found(crashtest):
    kill = [{"kind": "job_killed", "step": 9, "point": "compute.launch"}]
    report = crashtest(
        "fthsdp launch --replicas 2 -- best.py forgets", folder=SCRIPTS, faults=kill, check=False
    )
    (failure,) = report.failures
    shutil.rmtree(failure.output.parents[1])
    assert [each.aspect for each in failure.findings] == [Aspect.EXPORTS]
    assert "best.pt was last written at step 10, and at step 4" in failure.findings[0].text
    assert "the end of an epoch" in report.not_tested()[0]
