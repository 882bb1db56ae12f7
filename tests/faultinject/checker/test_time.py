"""Plants violations of convergence, progress and blast radius in a log. The right invariant must report
each."""

import pytest

from faultinject.checker import check

from .log_builder import Job, good_log
from .planting import broken, heads, of, pick, where

A, B, C = (0, 1), (1, 1), (2, 1)


@pytest.fixture
def log():
    return good_log()


def _slow_return(steps, level_after=None):
    """1.1 crashes; its successor is level ``level_after`` steps later, or never."""
    job = Job()
    job.start(A, B, C)
    job.head(A, [A, B, C])
    for _ in range(4):
        job.step()
    job.crash(B)
    job.exit(B)
    job.close()
    job.head(A, [A, C])
    new = (1, 2)
    job.start(new)
    for n in range(steps):
        if n == level_after:
            job.install(new, A)
            job.step(also=[new], catchers=[[*new, -1, []]])
        else:
            job.step(catchers=[[*new, 4, [0, 2]]])
    job.put("end", [[*m, *held[:2], True] for m, held in job.held.items()], "time is up")
    return job.log


# -- convergence -----------------------------------------------------------------------------


def test_a_replica_that_never_catches_up_is_a_violation():
    assert broken(_slow_return(30)) == {"convergence"}


def test_a_replica_that_catches_up_too_late_is_a_violation():
    assert broken(_slow_return(30, level_after=22)) == {"convergence"}


def test_a_replica_that_catches_up_in_time_is_no_violation():
    log = _slow_return(30, level_after=10)
    assert broken(log) == set()
    assert check(log).invariants["convergence"].checked == 1


def test_replicas_that_have_finished_the_job_are_judged_too():
    for level_after, violated in ((10, 0), (22, 1)):
        *log, (_, t, states, reason) = _slow_return(30, level_after)
        log += [["over", t, r, life, 0, step, lineage] for r, life, step, lineage, _ in states]
        log.append(["end", t, [[*state[:4], False] for state in states], reason])
        found = check(log).invariants["convergence"]
        assert (found.checked, found.violated) == (1, violated)


def test_convergence_is_not_judged_if_the_run_ends_before_its_bound():
    result = check(_slow_return(10))
    assert result.invariants["convergence"].checked == 0
    assert "convergence" not in result.expected


def test_states_shared_before_a_fault_do_not_count_as_convergence(log):
    """A late fault after which two replicas never hold the same again."""
    i = where(log, "head")[-8]
    log.insert(i, ["fault", log[i][1], {"kind": "slow", "rank": [1, 0]}])
    for n in reversed(where(log, "applied", of(1, 3))):
        if n > i:
            del log[n]
    assert "convergence" not in broken(log)
    log[-1][1] += 20.0
    assert "convergence" in broken(log)


# -- progress --------------------------------------------------------------------------------


def _pause(log, seconds, n=5):
    """Nothing happens for a time before the n-th head."""
    i = where(log, "head")[n]
    for entry in log[i:]:
        entry[1] += seconds
    return i


def test_too_long_without_a_commit_is_a_violation(log):
    _pause(log, 15.0)
    assert broken(log) == {"progress"}


@pytest.mark.parametrize(("head", "violated"), [(2, set()), (-2, {"progress"})])
def test_a_round_may_take_longer_only_until_a_replica_has_timed_its_steps(log, head, violated):
    log[0][2]["untimed_s"] = 100.0
    for entry in log[where(log, "head")[head] :]:
        entry[1] += 15.0
    assert broken(log) & {"progress"} == violated


def test_a_job_that_stops_committing_for_good_is_a_violation(log):
    log[-1][1] += 15.0
    assert broken(log) == {"progress"}


def test_an_unavailable_store_excuses_a_lack_of_progress(log):
    i = _pause(log, 15.0)
    away = {"kind": "store_away", "duration": 15.0}
    log.insert(i, ["heal", log[i][1] - 0.5, away])
    log.insert(i, ["fault", log[i - 1][1], away])
    assert broken(log) == set()


def test_too_few_replicas_excuse_a_lack_of_progress(log):
    log[0][2]["min_replicas"] = 3
    i = where(log, "start", of(1, 2))[0]
    for entry in log[i:]:
        entry[1] += 15.0
    assert "progress" not in broken(log)


def test_a_replica_that_keeps_crashing_does_not_excuse_a_lack_of_progress(log):
    """Crashes of 1.1 and its successors do not start the clock of the others anew."""
    i = where(log, "head")[5]
    t = log[i][1]
    for entry in log[i:]:
        entry[1] += 15.0
    extra = [["crash", t + 7.0, 1, 1, 0, "own"], ["exit", t + 8.0, 1, 1, "rank lost", True]]
    log[i:i] = extra
    assert "progress" in broken(log)


# -- blast radius ------------------------------------------------------------------------------


@pytest.mark.parametrize("restart", [True, False])
def test_the_exit_of_an_unaffected_replica_is_a_violation(log, restart):
    end = log.pop()
    end[2] = [state for state in end[2] if state[0] != 2]
    log += [["exit", end[1] - 1.0, 2, 1, "peer lost", restart], end]
    assert broken(log) == {"blast_radius"}


def test_all_replicas_exiting_on_a_job_fatal_error_is_no_violation(log):
    end = log.pop()
    for replica, incarnation, *_ in end[2]:
        log.append(["exit", end[1] - 1.0, replica, incarnation, "job fatal", False])
    log.append(["end", end[1], [], "job fatal"])
    assert broken(log) == set()


def test_a_replica_that_runs_on_after_its_crash_is_a_violation(log):
    del log[where(log, "exit", of(1, 1))[0]]
    assert "blast_radius" in broken(log)


def test_a_fault_that_stalls_the_others_too_long_is_a_violation(log):
    i = where(log, "exit", of(1, 1))[0] + 1
    for entry in log[i:]:
        entry[1] += 6.0
    assert broken(log) == {"blast_radius"}


def test_a_crash_of_an_incarnation_that_is_not_running_is_a_violation(log):
    crash = pick(log, "crash", of(1, 1))
    i = where(log, "start", of(1, 2))[0]
    log.insert(i, [crash[0], log[i][1], *crash[2:]])
    assert broken(log) == {"blast_radius"}


def test_blast_radius_is_not_checked_for_heads_without_a_fault(log):
    assert check(log).invariants["blast_radius"].checked < len(heads(log))
