"""Tests the scheduling of the test suite itself: slow tests start first, and none is lost."""

from __future__ import annotations

from collections import Counter
from itertools import chain
from types import SimpleNamespace

import pytest

from .order import LONG, ROOT, dealt, place


def items(name, count):
    return [SimpleNamespace(path=ROOT / name, number=number) for number in range(count)]


def test_every_file_in_the_list_of_slow_tests_exists():
    assert [name for name in LONG if not (ROOT / name).exists()] == []


@pytest.mark.parametrize("workers", [1, 2, 3, 4])
def test_each_worker_begins_with_its_share_of_the_slow_tests(workers):
    quick, long = items("tests/test_docs.py", 100), [items(f"tests/train/test_{n}.py", 3) for n in range(4)]
    every = [*quick[:50], *chain(*long), *quick[50:]]
    found = dealt(every, workers)
    assert Counter(map(id, found)) == Counter(map(id, every))
    size = len(every) // workers
    for worker in range(workers):
        block = found[worker * size : (worker + 1) * size]
        slow = [place(item.path) < len(LONG) for item in block]
        assert slow == sorted(slow, reverse=True) and sum(slow) >= 3


def test_the_order_is_kept_when_all_files_are_slow():
    every = [*items("tests/train/test_a.py", 9), *items("tests/driver/test_b.py", 1)]
    assert dealt(every, 2) == every
