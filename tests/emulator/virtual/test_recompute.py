"""A GPU that computes wrong gradients is found by the microbatch that all replicas recompute."""

from itertools import pairwise

import pytest

from faultinject.vocabulary import CorruptGradient, Crash, Phase

from .whole_job import run

FAULTY = [CorruptGradient(rank=(1, 1), at=70.0, probability=1.0)]


def tainted_steps(ran):
    """Committed steps that the faulty life began after the fault."""
    heads = [e for e in ran.of("head") if e[1] > 70]
    return [
        opened[8]["base_step"]
        for opened, ended in pairwise(heads)
        if ended[7]["outcome"] == "committed" and [1, 1] in opened[8]["contributors"]
    ]


@pytest.mark.parametrize("fidelity", ["fingerprint", pytest.param("tensor", marks=pytest.mark.slow)])
def test_a_faulty_gpu_exits_before_its_wrong_gradient_is_committed(fidelity):
    job = {"batch": "constant", "restart_seconds": 30.0, "overrides": {"compare_every": 1}}
    ran = run(FAULTY, recompute_every=1, fidelity=fidelity, **job)
    (exit,) = ran.of("exit")
    assert (
        "silent corruption: rank 1 of replica 1 differs in the recomputed gradient of bucket 0 at" in exit[4]
    )
    assert ran.result.failures == [] and tainted_steps(ran) == []
    assert [1, 2] in ran.plans[-1]["contributors"]


def test_with_rarer_checks_the_report_says_since_when_updates_are_in_doubt():
    ran = run(FAULTY, recompute_every=6)
    assert ran.result.failures == [] and tainted_steps(ran)[-1] == 5
    assert ran.of("exit")[0][4].endswith(
        "at step 6 from 2 of 3 replicas; its gradients last agreed at step 0"
    )


def test_two_replicas_report_the_difference_once_and_train_on():
    ran = run(FAULTY, recompute_every=1, replicas=2)
    texts = [text for _, _, what, _, text in ran.notes if what == "corrupt"]
    assert len(texts) == 2 and "deterministic" in texts[0] and not ran.of("exit")


def test_recomputation_costs_one_microbatch_and_a_retry_does_not_repeat_it():
    crash = [Crash(rank=(1, 1), step=4, phase=Phase.FTAR)]
    with_it, without = (run(crash, recompute_every=every, steps=11).emulation.now for every in (4, 0))
    assert with_it - without == pytest.approx(3 * 20 / 8, abs=0.1)


@pytest.mark.parametrize("fold", [False, True])
@pytest.mark.parametrize("replicas", [2, 3])
def test_a_single_flip_in_a_duplicated_step_is_never_committed(replicas, fold):
    ran = run(
        [CorruptGradient(rank=(1, 1), at=70.0)], duplicate_every=1, replicas=replicas, fold=fold, steps=8
    )
    (exit,) = ran.of("exit")
    assert "two passes over the same samples differ in bucket 0" in exit[4]
    assert ran.result.failures == [] and tainted_steps(ran) == []


@pytest.mark.parametrize("fidelity", ["fingerprint", pytest.param("tensor", marks=pytest.mark.slow)])
def test_samples_that_a_retry_adds_are_duplicated_without_a_false_alarm(fidelity):
    crash = [Crash(rank=(1, 1), step=2, phase=Phase.FTAR)]
    ran = run(crash, duplicate_every=1, batch="constant", fidelity=fidelity, steps=5)
    assert ran.result.failures == [] and len(ran.of("exit")) == 1


def test_duplication_costs_one_step_each_time():
    with_it, without = (run([], duplicate_every=every, steps=7).emulation.now for every in (4, 0))
    assert with_it - without == pytest.approx(2 * 20, abs=0.5)
