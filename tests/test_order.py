"""Tests the scheduling of the test suite itself: slow tests start first, and the gate gets its share."""

import re
import subprocess
import sys
from collections import Counter
from itertools import chain
from types import SimpleNamespace

import pytest

from tests.tools.mutants.table import ROOT, mutants

from . import gate
from .order import dealt, used_seconds


def items(file, count, *fixtures):
    info = SimpleNamespace(name2fixturedefs={each.argname: [each] for each in fixtures})
    return [SimpleNamespace(path=file, nodeid=f"{file}::test[{n}]", _fixtureinfo=info) for n in range(count)]


@pytest.mark.parametrize("workers", [1, 2, 3, 4])
def test_each_worker_begins_with_its_share_of_the_slow_tests(workers):
    quick, long = items("quick", 100), [items(f"long{n}", 3) for n in range(4)]
    every = [*quick[:50], *chain(*long), *quick[50:]]
    found = dealt(every, workers, {f"long{n}::test": 5.0 for n in range(4)})
    assert Counter(map(id, found)) == Counter(map(id, every))
    size = len(every) // workers
    for worker in range(workers):
        slow = [item.path != "quick" for item in found[worker * size : (worker + 1) * size]]
        assert slow == sorted(slow, reverse=True) and sum(slow) >= 3


def test_the_dearest_file_comes_first():
    cheap, dear = items("a", 1), items("b", 9)
    assert dealt([*cheap, *dear], 2, {"a::test": 3.0, "b::test": 1.0}) == [*dear, *cheap]


def test_the_cpu_time_of_a_living_child_counts():
    busy = "import sys, time\nwhile time.process_time() < 0.3: pass\nprint(flush=True)\nsys.stdin.read()"
    before = used_seconds()
    with subprocess.Popen([sys.executable, "-c", busy], stdin=-1, stdout=-1) as child:
        child.stdout.readline()
        assert used_seconds() - before > 0.2


def test_the_gate_takes_named_tests_unrecorded_ones_and_those_that_are_cheap_by_themselves():
    class Job:
        argname, scope, func = "job", "module", items

    class Simulator(Job):
        argname = "simulator"

    taken = [
        *items("tests/emulator/simulator/test_histories.py", 1, Simulator),
        *items("shares with a named one", 1, Simulator),
        *items("cheap", 2),
        *items("unrecorded", 1),
    ]
    left = [*items("tests/cuda/a", 1), *items("many", 50), *items("pays", 1, Job), *items("shares", 1, Job)]
    seconds = {"cheap::test": 0.5, "many::test": 0.5, "pays::test": 30.0, "shares::test": 0.1}
    seconds["tests/emulator/simulator/test_histories.py::test"] = 30.0
    seconds["shares with a named one::test"] = 0.1
    assert gate.chosen([*left, *taken], seconds) == taken


def test_the_fixtures_that_all_tests_have_keep_no_cheap_one_from_the_gate(request, tmp_path):
    cheap, dear = request.node, SimpleNamespace(nodeid="dear::test", _fixtureinfo=request.node._fixtureinfo)
    assert gate.chosen([dear, cheap], {dear.nodeid: 30.0, cheap.nodeid: 0.1}) == [cheap]


def test_the_gate_takes_the_dear_quick_tests_from_the_readme_wherever_they_are():
    dear, left = items("tests/ftruntime/stores/dear", 2), [*items("cheap", 1), *items("unrecorded", 1)]
    assert (
        gate.taken_from_readme([*left, *dear], {"tests/ftruntime/stores/dear::test": 0.5, "cheap::test": 0.4})
        == dear
    )


def test_the_gate_names_one_test_for_each_mutant_of_the_runtime():
    named = sorted(chain(*gate.TABLE["catches"].values()))
    assert named == sorted(mutant.name for mutant in mutants("runtime.toml"))
    assert not any(gate.selects(name, test) for name in gate.TABLE["never"] for test in gate.TABLE["catches"])


def test_every_test_that_the_gate_names_exists():
    """Otherwise a renamed test would leave the gate unnoticed."""
    for name in gate.NAMED:
        path, _, test = name.partition("::")
        function, _, parameter = test.removesuffix("]").partition("[")
        assert (ROOT / path).exists(), name
        files = {path, path.replace("test_stored_", "store_")}  # that script names a release's stored jobs
        source = "".join((ROOT / file).read_text() for file in files) if test else ""
        assert not test or re.search(rf"(def|class) {function}\b", source), name
        assert all(value in source for value in parameter.split("-")), name
