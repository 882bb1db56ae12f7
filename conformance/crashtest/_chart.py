"""Draws the replicas and steps of a failed test case, from the records of its run."""

from collections.abc import Sequence

from faultinject import JobShape
from faultinject.run_faults import FETCH_POINTS, RESTORE_POINTS, START_POINTS
from ftruntime.observe._step_chart import step_chart

from .findings import Finding
from .history import History, Step, history_of
from .records import Struck, Update
from .run import Run


def chart_of(run: Run, baseline: History, findings: Sequence[Finding]) -> list[str]:
    """Return the chart of the steps that lead to the run's final state, with its faults and ``findings``."""
    trained = {step.number: _contributors(step) for step in history_of(run.records, baseline).steps}
    replicas = max((max(each) + 1 for each in trained.values()), default=1)
    shape = JobShape(replicas=replicas, ranks_per_replica=1)
    if baseline.trainer is not None:
        shape = JobShape(replicas=baseline.trainer.replicas, ranks_per_replica=baseline.trainer.ranks)
    faults: dict[int, tuple[int, set[int]]] = {}
    done = 0  # a Trainer's process without a state does not know the job's step
    for record in run.records:
        if isinstance(record, Update):
            done = record.step + 1
        elif isinstance(record, Struck):
            is_lost = not record.step and record.point in (*START_POINTS, *FETCH_POINTS, *RESTORE_POINTS)
            ranks = run.faults[record.fault].target().ranks(shape)
            faults.setdefault(record.fault, (done if is_lost else record.step, {rank[0] for rank in ranks}))
    wrong = {finding.step for finding in findings if finding.step is not None}
    return step_chart(max(replicas, shape.replicas), trained, faults.values(), wrong)


def _contributors(step: Step) -> set[int]:
    """A recovering replica applies a step too, so only a job without a Trainer is judged by who did."""
    return set(step.view.first.shares) or {view.first.replica for view in step.views.values()}
