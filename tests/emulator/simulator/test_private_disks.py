"""Jobs whose hosts share nothing but an object store."""

from pathlib import Path

import pytest

from ftruntime.driver.handlers import event_journal
from ftruntime.launch.nodes import node
from ftruntime.stores import durable

from .jobs import check, fault, job, restarted, times_of

pytestmark = pytest.mark.slow


def in_cloud(*faults, **more):
    return job(*faults, **{"way": "nodes", "has_bucket": True, "replicas": 2, "until": 12, **more})


def test_an_error_reaches_the_launcher_and_its_host_is_blamed(simulator):
    error = fault("out_of_memory", rank=[1, 1])
    outcome = check(simulator, in_cloud(error, ranks=2, hosts=2, spares=1, settings={"min_replicas": 2}))
    assert len(times_of(outcome, "is not shared with the launcher")) == 5
    for line in (
        "min_replicas is 2",
        r"in backoff, .*\(injected\)",
        "attributed to host .* rank 1 of replica 1",
    ):
        assert times_of(outcome, f"launcher .*{line}"), line


@pytest.mark.parametrize(
    "stuck", [{"kind": "hang"}, {"kind": "pause", "duration": 790}], ids=["hang", "freeze"]
)
def test_heartbeats_end_a_stuck_replica_in_time(simulator, stuck):
    history = in_cloud(
        fault(**stuck, rank=[0, 1], point="compute.launch", step=4), replicas=1, ranks=2, hosts=2
    )
    assert restarted(check(simulator, history)) == {0}


def test_a_launcher_that_keeps_its_disk_adopts_the_ranks(simulator):
    assert not restarted(check(simulator, in_cloud(fault("launcher_killed"))))


@pytest.mark.parametrize("shape", [{}, {"replicas": 1, "ranks": 2, "hosts": 2}], ids=["2x1", "1x2"])
def test_launchers_with_empty_disks_lose_no_step(simulator, shape):
    faults = (fault("launcher_killed", point="compute.launch", step=step) for step in (3, 7))
    outcome = check(simulator, in_cloud(*faults, script="trainer", habits=["shards"], **shape))
    assert times_of(outcome, "continues at step 3") and times_of(outcome, "continues at step 7")


def test_a_frozen_launcher_whose_store_still_serves_loses_the_job_and_ends(simulator):
    outcome = check(
        simulator,
        in_cloud(fault("launcher_down", replica=0, duration=50), script="trainer", step_s=3.0, until=20),
    )
    assert times_of(outcome, "has taken over the job in s3://.* so this one ends")
    assert not times_of(outcome, "continues from step")
    assert times_of(outcome, "continues at step")[0] < times_of(outcome, "so this one ends")[0]


def test_the_judge_notices_if_both_launchers_train(simulator):
    frozen = fault("launcher_down", replica=0, duration=200)
    history = in_cloud(frozen, script="trainer", replicas=1, spares=1, step_s=2.0, start_s=3.0, until=30)
    source = Path(node.__file__).read_text()
    planted = source.replace("if is_later and not is_saving", "if is_later and not self._alive")
    assert planted != source and "two launchers" in simulator.run(history, {node.__name__: planted}).labels
    check(simulator, history)


def test_ranks_on_private_disks_end_their_journals_when_the_store_shortens_its_log(simulator):
    store = Path(durable.__file__).read_text()
    is_long = "self.register.head and self.register.head.end.step == 3"
    early = store.replace(
        "self._pending.clear()\n", f"self._pending.clear(); {is_long} and self._note_shortened()\n"
    )
    journal = Path(event_journal.__file__).read_text()
    telling = journal.replace(
        "            log.close()\n", "            log.close(); say('no more entries')\n"
    )
    history = in_cloud(replicas=3, ranks=2, hosts=2, until=25)
    outcome = simulator.run(history, {durable.__name__: early, event_journal.__name__: telling})
    assert not outcome.findings and not restarted(outcome)
    assert len(times_of(outcome, "cannot judge this job, because its store has shortened its log")) == 1
    assert len(times_of(outcome, "no more entries")) == 6


@pytest.mark.parametrize("loses_node", [False, True])
def test_an_outage_of_the_bucket_stops_no_training(simulator, loses_node):
    faults = [fault("disk_slow", seconds=45, duration=45)]
    faults += [fault("link_flap", follows=True, at=0, host=[1, 0], duration=45)] * loses_node
    outcome = check(simulator, in_cloud(*faults, step_s=3.0, until=20))
    (began_s,) = times_of(outcome, "disk_slow")
    assert any(began_s + 30 < at_s < began_s + 45 for at_s in times_of(outcome, "reaches step"))
