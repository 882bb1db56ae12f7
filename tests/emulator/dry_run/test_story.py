"""What a dry run prints and keeps about its faults, its recoveries and its result."""

import contextlib

import pytest
from msgspec.json import encode
from msgspec.structs import replace

from emulator.dry_run import _story, verdict
from emulator.dry_run._fault_words import WHAT, WHEN, in_words
from emulator.dry_run.faults import KINDS, draw_faults, struck_file
from emulator.dry_run.progress import ProgressWatch, write_commit
from emulator.dry_run.report import Finding, Sizes, Stopped, Usage, report
from emulator.dry_run.settings import DryRunSettings
from emulator.dry_run.step_time import Timing
from emulator.dry_run.verdict import Checked, carry_out
from emulator.forecast.folders import open_folder
from emulator.gpu.timing.costs import costs_of
from faultinject import JobShape, kind_of
from faultinject import vocabulary as v
from ftruntime.protocol import store as s
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Commit
from ftruntime.protocol.ids import MemberId
from ftruntime.stores.durable import DurableRegister
from tests.ftruntime.protocol.test_steering import training

CRASH = v.Crash(rank=(1, 0), step=1, point="compute.bucket")


def test_every_fault_that_a_dry_run_injects_has_words():
    assert set(WHAT) == set(KINDS)
    shape = JobShape(replicas=3, ranks_per_replica=16)
    for fault in draw_faults(300, 0, shape):
        words = in_words(fault, shape, 5, fault.point)
        assert fault.point in WHEN and "_" not in words and "{" not in words, kind_of(fault)


def commit_all(folder, watch, steps):
    """Store a commit for each (step, the incarnation of each replica that trained it, or 0)."""
    head = training()
    with contextlib.closing(DurableRegister(folder / "store")) as store:
        for round, (step, lives) in enumerate(steps, 1):
            members = tuple(MemberId(replica, life) for replica, life in enumerate(lives) if life)
            commit = Commit(step + 1, f"l{round}", round, members)
            order = store.register.head.order if store.register.head else (0, 0)
            head = replace(head, version=head.version + 1, round=round + 1, chain=(commit,), trail=None)
            assert store.execute(s.Cas(*order, head), 0.0).taken
            write_commit(folder, commit)
        store.commit()
    watch.show_events()


def watching(folder, *faults):
    (folder / "lives").mkdir()
    return ProgressWatch(DryRunSettings((), "h100", None, 1, None, 3, 1, (0,), faults, folder), False)


def test_the_report_names_each_fault_and_draws_the_stored_commits(tmp_path):
    watch = watching(tmp_path, CRASH)
    struck_file(tmp_path, 0, "anywhere").write_bytes(encode(_story.Injected(0, "compute.bucket", 1)))
    watch.show_events()
    commit_all(tmp_path, watch, enumerate([(1, 1, 1), (1, 0, 1), (1, 0, 1), (1, 2, 1)]))
    assert [line.partition(" s  ")[2] for line in _story.event_lines(tmp_path)] == [
        "step 1  fault: rank 0 of replica 1 crashes in the backward pass (crash at compute.bucket)",
        "step 3  recovery: replica 1 has caught up and trains again",
    ]
    assert [line[12:] for line in _story.chart(tmp_path, 3)[1:4]] == ["# # # #", "# x . #", "# # # #"]


def test_steps_that_a_rollback_has_undone_are_not_drawn(tmp_path):
    steps = [(0, (1, 1, 1)), (1, (1, 1, 1)), (2, (1, 1, 1)), (1, (2, 2, 0))]
    commit_all(tmp_path, watching(tmp_path), steps)
    assert [line[12:] for line in _story.chart(tmp_path, 3)[1:4]] == ["# #", "# #", "# ."]
    assert ["has restarted" in line for line in _story.event_lines(tmp_path)] == [True, True]


def test_a_fault_in_a_recovery_is_shown_at_the_step_of_the_job(tmp_path):
    watch = watching(tmp_path, replace(CRASH, step=0, point="fetch.ask"))
    commit_all(tmp_path, watch, enumerate([(1, 1, 1), (1, 0, 1)]))
    struck_file(tmp_path, 0, "anywhere").write_bytes(encode(_story.Injected(0, "fetch.ask", 0)))
    watch.show_events()
    assert [event.step for event in _story.read_events(tmp_path)] == [2]


class Ended:
    """A program that has left ``reports``, and exits with ``status``."""

    def __init__(self, folder, status, reports, replicas=0):
        self.dry_run = DryRunSettings(("a.py",), "h100", None, 1, None, replicas, 1, (0,), (), folder)
        self.run = lambda: status
        for each in reports:
            report(folder, each)


USAGE = Usage("0", 1 << 30, 80 << 30, 5, 0)


@pytest.mark.parametrize(
    ("status", "reports", "outcome", "exit_status"),
    [
        (0, [USAGE], "PASSED", 0),
        (0, [USAGE, Finding("0", "race: two streams")], "FAILED", 1),
        (1, [USAGE, Stopped()], "STOPPED", 1),
        (1, [replace(USAGE, mock_error="no sparse tensors")], "NOT TESTED", 3),
    ],
)
def test_the_outcome_of_a_program_comes_first_and_what_was_not_tested_last(
    status, reports, outcome, exit_status, tmp_path, capsys
):
    timing = Timing(costs_of("h100"), 1.0, None, None)
    assert carry_out(Ended(tmp_path, status, reports), timing, None, keep=True) == exit_status
    first, *_, last = capsys.readouterr().err.splitlines()
    assert first.startswith(f"dry run: {outcome} ") and last.startswith("dry run: Not tested: CUDA kernels")
    kept = (tmp_path / "report.txt").read_text()
    assert kept.startswith(outcome) and "substituted: CUDA kernels: " in kept


@pytest.mark.parametrize("check", ["passes", "fails", "is interrupted"])
def test_validate_takes_a_dry_run_that_has_ended_well_only_if_its_check_passes(check, tmp_path, monkeypatch):
    def check_job(dry_run, status):
        if check == "is interrupted":
            raise KeyboardInterrupt
        (tmp_path / verdict.REPORT).touch()
        return Checked({"guarantees": {}}, ["the check has failed: exactly_once"] if check == "fails" else [])

    monkeypatch.setattr(verdict, "check_job", check_job)
    (tmp_path / "journals").mkdir()
    (tmp_path / "journals/job.json").write_bytes(encode(JobConfig(replicas=2, ranks_per_replica=1)))
    job = Ended(tmp_path, 0, [USAGE, Sizes(1 << 20, 3 << 20, is_tracked=False)], replicas=2)
    with contextlib.suppress(KeyboardInterrupt):
        carry_out(job, Timing(costs_of("h100"), 1.0, None, None), None, keep=False)
    if check == "passes":
        assert open_folder(tmp_path).planning.peak_bytes == USAGE.peak_bytes
    else:
        with pytest.raises(ConfigError, match="did not pass; make it pass"):
            open_folder(tmp_path)
