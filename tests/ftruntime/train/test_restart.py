"""Every process of a job is killed. It begins anew from a checkpoint, with other replicas and ranks."""

import psutil
import pytest

from faultinject.checker import check
from ftruntime.checkpoints.catalogue import read_seal
from tests.event_logs import whole_log
from tests.ftruntime.resume.chosen import newest
from tests.processes import Processes

from .running import ROOT, SMALL, end_equal, held

pytestmark = pytest.mark.forks

STEPS = 20


def start(job, replicas, ranks, *more, wrapper=()):
    options = ["--replicas", replicas, "--ranks", ranks, "--folder", job.folder, *more]
    script = [*wrapper, ROOT / "examples/train_lm.py", *SMALL, "--audit", "--samples", 2, "--steps", STEPS]
    return job.fthsdp(
        "launch", *options, "--", *script, "--checkpoint-every", 4, "--save", f"{job.folder}.end"
    )


def kill_all(job, launcher):
    """Kill the launcher, with which the store and all ranks end."""
    below = psutil.Process(launcher.pid).children(recursive=True)
    for position in range(2):
        job.note("fault", kind="crash", rank=[0, position])
    launcher.kill()
    launcher.wait()
    assert psutil.wait_procs(below, 60)[1] == []


def judged(folder):
    """What the checker finds in the logs of the job in ``folder``, and the samples of its commits by step."""
    log = whole_log(folder)
    return check(log), trained(log)


def trained(entries):
    """{step: the ranges that its commit trained}"""
    found, plans = {}, {}
    for e in (e for e in entries if e[0] == "head"):
        if e[7] is not None and e[7]["outcome"] == "committed":
            found[e[7]["step_after"]] = plans[e[7]["round"]]["ranges"]
        plans[e[4]] = e[8]
    return found


def samples(steps):
    return [
        (stream, i) for owned in steps for part in owned for stream, start, count in part
        for i in range(start, start + count)
    ]  # fmt: skip


@pytest.mark.slow
def test_a_job_goes_on_with_more_replicas_of_fewer_ranks_and_trains_every_sample_once(tmp_path):
    with Processes(tmp_path / "first") as first:
        launcher = start(first, 1, 2, wrapper=held(0, 11))
        first.until_printed("replica 0 step 10 ")
        first.until(lambda: any(first.folder.glob("checkpoints/*/*/recorded.json")))
        kill_all(first, launcher)
    origin = read_seal(newest(tmp_path / "first/checkpoints"))
    with Processes(tmp_path / "second") as second:
        start(second, 2, 1, "--begin-with", first.folder / "checkpoints")
        assert second.statuses() == [0], second.output
    assert end_equal(tmp_path / "second.end.0", tmp_path / "second.end.1")
    before, old = judged(tmp_path / "first")
    after, new = judged(tmp_path / "second")
    assert after.ok, "\n".join([*after.failures, *[str(r.first) for r in after.invariants.values()]])
    assert not [name for name, found in before.invariants.items() if found.violated]
    assert origin.step >= 4 and sorted(new) == list(range(origin.step + 1, STEPS + 1))
    both = samples([old[step] for step in range(1, origin.step + 1)] + list(new.values()))
    assert len(set(both)) == len(both), "no sample was trained twice"
    ledger = [1 + max(i for s, i in both if s == stream) for stream in sorted({s for s, _ in both})]
    assert sum(ledger) == len(both), "and none was left out"
