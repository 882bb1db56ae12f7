"""Plants violations that would make other replicas wait: hangs, silence and endless retries."""

from faultinject.checker import check

from .log_builder import Job
from .planting import broken

A, B, C = (0, 1), (1, 1), (2, 1)
BOUNDS = {"hang_bound_s": 6.0, "calm_bound_s": 3.0, "progress_bound_s": 100.0, "stall_bound_s": 100.0}


def _began(**changed):
    job = Job(**{**BOUNDS, **changed})
    job.start(A, B, C)
    job.head(A, [A, B, C])
    for _ in range(4):
        job.step()
    return job


def _ended(job):
    job.put("end", [[*m, *held[:2], True] for m, held in job.held.items()], "steps done")
    return broken(job.log)


def _told(job):
    return check(job.log).invariants["blast_radius"].first


# -- a rank that hangs -----------------------------------------------------------------------


def _with_a_hung_rank(steps, **changed):
    """1.1 is in no plan any more and stands still; it is never ended."""
    job = _began(**changed)
    job.put("fault", {"kind": "hang", "rank": [1, 1]})
    job.put("hangs", *B, 1)
    job.close()
    job.head(A, [A, C])
    for _ in range(steps):
        job.step()
    return job


def test_a_hung_replica_that_is_not_ended_is_a_violation():
    job = _with_a_hung_rank(9)
    assert _ended(job) == {"blast_radius"}
    assert "1.1 has a rank that hangs, and was not ended in 7 s" in _told(job)[0]


def test_a_hung_replica_that_is_ended_in_time_is_no_violation():
    job = _with_a_hung_rank(5)
    job.exit(B)
    for _ in range(9):
        job.step()
    assert _ended(job) == set()


def test_a_hang_is_no_violation_without_a_hang_bound():
    assert _ended(_with_a_hung_rank(9, hang_bound_s=None)) == set()


def test_a_hang_planned_for_the_next_exchange_does_not_count_before_it():
    job = _began()
    job.put("fault", {"kind": "hang", "rank": [1, 1]})
    job.close()
    job.head(A, [A, C])
    for _ in range(9):
        job.step()
    job.put("hangs", *B, 1)
    for _ in range(5):
        job.step()
    assert _ended(job) == set()


def test_a_hung_incarnation_that_was_replaced_is_no_violation():
    job = _with_a_hung_rank(4)
    job.start((1, 2))
    for _ in range(9):
        job.step()
    assert "blast_radius" not in _ended(job)


def test_another_fault_restarts_the_time_allowed_for_a_hang():
    job = _with_a_hung_rank(5)
    job.put("fault", {"kind": "slow", "rank": [0, 0]})
    for _ in range(5):
        job.step()
    assert _ended(job) == set()


def _started_anew(hangs, life):
    """B crashes when rank ``hangs`` of its next process is to hang from the start; ``life`` registers."""
    job = _began()
    job.put("fault", {"kind": "hang_at_start", "rank": [1, hangs]})
    job.put("crash", *B, hangs, "crash")
    job.exit(B)
    job.close()
    job.head(A, [A, C])
    job.start(life)
    return job


def test_a_rank_that_hangs_from_its_start_and_is_not_ended_is_a_violation():
    job = _started_anew(1, (1, 2))
    job.put("hangs", 1, 2, 1)
    for _ in range(9):
        job.step()
    assert "blast_radius" in _ended(job)
    assert any("1.2 has a rank that hangs" in line for line in _told(job))


def test_a_start_up_hang_that_never_registered_is_not_blamed_on_its_successor():
    job = _started_anew(0, (1, 3))
    for _ in range(9):
        job.step()
    assert not any("hangs" in line for line in _told(job))


# -- tries ------------------------------------------------------------------------------------


def _tried(times, min_replicas=1):
    """A link fails, and the step is tried with the same pair again and again."""
    job = _began(min_replicas=min_replicas)
    job.put("fault", {"kind": "link_flap", "rank": [1, 0]})
    for _ in range(times):
        job.t += 0.01
        for member in (A, B, C):
            job.compute(member)
        job.close()
        job.drop(A, B, C)
        job.head(A, [A, B, C])
    return job


def test_a_step_that_is_retried_endlessly_is_a_violation():
    job = _tried(9)
    assert _ended(job) == {"blast_radius"} and "9 tries of a step have failed" in _told(job)[0]


def test_a_few_retries_after_a_fault_are_no_violation():
    assert _ended(_tried(8)) == set()


def test_endless_retries_are_no_violation_below_min_replicas():
    assert _ended(_tried(12, min_replicas=3)) == set()


def test_retries_are_excused_if_the_other_replica_has_never_trained():
    job = _began(min_replicas=2)
    job.crash(C)
    job.exit(C)
    job.start((2, 2))
    job.close()
    job.head(A, [A, B])
    job.put("fault", {"kind": "link_flap", "rank": [1, 0]})
    for _ in range(30):
        job.t += 0.01
        job.close()
        job.head(A, [A, B])
    assert "blast_radius" not in _ended(job)


def test_retries_are_excused_while_the_other_replica_still_fetches():
    job = _began(min_replicas=2)
    for _ in range(2):  # 2.1 stays behind
        job.head(A, [A, B])
        job.step()
    job.put("fault", {"kind": "link_flap", "rank": [1, 0]})
    for _ in range(30):
        job.t += 0.01
        job.close()
        job.head(A, [A, B])
    assert "blast_radius" not in _ended(job)


# -- calm and silence --------------------------------------------------------------------------


def test_a_long_undisturbed_step_is_a_violation():
    job = _began()
    job.t += 4.5
    job.step()
    assert _ended(job) == {"blast_radius"} and "though nothing disturbed it" in _told(job)[0]


def test_one_failed_attempt_does_not_make_a_step_too_long():
    job = _began()
    job.t += 3.5
    job.step()
    assert _ended(job) == set()


def _listed_in_vain(seconds):
    """1.1 is to contribute, lives, and does nothing until the others give up."""
    job = _began()
    job.put("fault", {"kind": "slow", "rank": [0, 0]})
    job.compute(A)
    job.compute(C)
    job.t += seconds
    job.close()
    job.drop(A, C)
    job.head(A, [A, C])
    job.step()
    return job


def test_a_contributor_that_neither_starts_nor_votes_no_is_a_violation():
    job = _listed_in_vain(3.5)
    assert _ended(job) == {"blast_radius"}
    assert "1.1 was to contribute for 4 s, and neither began nor said no" in _told(job)[0]


def test_a_contributor_that_votes_no_promptly_is_no_violation():
    assert _ended(_listed_in_vain(2.5)) == set()


def test_a_silent_contributor_is_excused_if_others_gave_the_round_up_promptly():
    """1.1 must have said no; what kept the round open was a leader that hangs."""
    job = _began()
    job.put("fault", {"kind": "hang", "rank": [2, 0]})
    job.compute(A)
    job.t += 0.1
    job.drop(A)
    job.t += 5.0
    job.close()
    job.head(A, [A])
    job.step()
    assert _ended(job) == set()


# -- lives that leave for good ---------------------------------------------------------------


def _left(job, *lives):
    for life in lives:
        job.put("exit", *life, "finished", False)


def test_a_life_that_leaves_without_a_reason_while_others_go_on_is_a_violation():
    job = _began()
    _left(job, C)
    assert "blast_radius" in _ended(job)


def test_lives_of_an_earlier_launch_are_not_blamed_when_a_later_launcher_is_killed():
    job = _began()
    _left(job, A, B, C)
    job.start((0, 2), (1, 2), (2, 2))
    assert "blast_radius" not in _ended(job)


def test_a_launcher_may_be_killed_while_the_lives_of_a_finished_job_end():
    job = _began()
    job.put("final", *job.held[A][:2])
    _left(job, C)
    assert "blast_radius" not in _ended(job)
