"""A kernel's time limit passes while its rank polls, and not while that is frozen."""

from ftruntime.ftar._deadline import Deadline


def test_it_passes_after_its_limit():
    deadline = Deadline(20.0, now=100.0)
    assert next(now for now in range(100, 200) if deadline.has_passed(now)) == 120


def test_most_of_the_limit_is_left_after_a_freeze():
    deadline = Deadline(20.0, now=100.0)
    assert 715 < next(now for now in range(700, 800) if deadline.has_passed(now)) <= 720
