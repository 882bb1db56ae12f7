"""The report of a failed case draws its replicas by steps."""

from conformance.crashtest._chart import chart_of
from conformance.crashtest.findings import Aspect, Finding
from conformance.crashtest.history import History
from conformance.crashtest.records import Configured, Struck, Update
from conformance.crashtest.report import FailedCase
from conformance.crashtest.run import Run
from faultinject import vocabulary as v

TRAINER = Configured(replicas=3, ranks=1, launched=True, constant_batch=True, stream_ends=())


def update(step, *contributors):
    shares = dict.fromkeys(contributors, ())
    return Update(index=step, step=step, base=f"l{step}", lineage=f"l{step + 1}", shares=shares)


def test_a_failure_has_the_chart_of_its_faults_and_its_wrong_step(tmp_path):
    faults = (
        v.Crash(rank=(1, 0), step=1, point="compute.launch"),
        v.Crash(rank=(1, 0), point="fetch.ask"),
        v.StoreAway(step=4, point="compute.launch", duration=1),
    )
    records = [
        update(0, 0, 1, 2),
        Struck(fault=0, point="compute.launch", step=1),
        update(1, 0, 2),
        update(2, 0, 2),
        Struck(fault=1, point="fetch.ask", step=0),
        update(3, 0, 2),
        Struck(fault=2, point="compute.launch", step=4),
        update(4, 0, 1, 2),
        update(5, 0, 1, 2),
    ]
    findings = [Finding(Aspect.WEIGHTS, 5, "they differ")]
    chart = chart_of(Run(tmp_path, faults, records=records), History([], [], TRAINER), findings)
    assert list(FailedCase("three faults", findings, tmp_path, "", chart=chart).lines())[2:8] == [
        "  step        0 1 2 3 4 5",
        "  replica 0   # # # # # #",
        "  replica 1   # x . x # #",
        "  replica 2   # # # # # #",
        "  whole job           x",
        "  check                 !",
    ]
