"""Jobs that end early again and again, or whose replica fails many starts in a row."""

import inspect

import pytest
from msgspec.structs import replace

from emulator.simulator.reduce import story
from ftruntime.checkpoints import _earlier_runs

from .jobs import check, fault, job, times_of

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("marks_for_ever", "labels"), [(False, ()), (True, ("rotation",))])
def test_the_judge_bounds_the_checkpoints_of_early_ends(simulator, marks_for_ever, labels):
    # The simulated scripts never call job.stop(), so here an operator's stop counts as theirs.
    edits = {"read_note(folder / STOPPED, int) != step": "False"}
    edits |= {"_is_early(folder, head))": "False)"} if marks_for_ever else {}
    source = inspect.getsource(_earlier_runs)
    for take, put in edits.items():
        assert take in source
        source = source.replace(take, put)
    stops = [
        fault("order", order="stop", replica=0, point="compute.launch", step=at) for at in (2, 8, 14, 20)
    ]
    histories = [job(stop, until=40, requeues=False) for stop in stops]
    last = job(script="trainer", until=40, settings={"checkpoints_kept": 2})
    launches = tuple(one.launches[0] for one in (*histories, last))
    outcome = simulator.run(replace(last, launches=launches), {_earlier_runs.__name__: source})
    assert outcome.labels == labels, story(outcome)
    assert len(times_of(outcome, "deleted checkpoint .*stopped early")) == (0 if marks_for_ever else 2)


@pytest.mark.parametrize("way", ["launcher", "nodes"])
def test_a_replica_joins_after_more_failed_starts_than_its_tries(simulator, way):
    kills = [fault("crash", follows=True, rank=[1, 0], point="launcher.start")] * 7
    outcome = check(simulator, job(*kills, replicas=2, way=way, until=40, step_s=3.0))
    assert times_of(outcome, "replica 1, restart 7") and not times_of(outcome, "out of retries|is excluded")
