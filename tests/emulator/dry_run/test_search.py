"""The search of ``fthsdp run --vary``, on made-up rehearsals."""

import random

import pytest

from emulator.dry_run import search
from emulator.gpu.models import GIB
from emulator.gpu.timing.prediction import Prediction


def trial(values, spare_gib, flops=0.4, gpus="h100", guessed=0.0, fits=True):
    step = Prediction(
        seconds=1, low_seconds=0.8, high_seconds=1.25, tokens_per_second_per_gpu=None, mfu=1 - flops,
        exposed_communication=0, busy_seconds={}, guessed_share=guessed, forward_flops=flops,
    )  # fmt: skip
    summary = {"fits": fits, "exit_status": int(not fits), "gpus": gpus, "substituted": []}
    return search.Trial(values, summary | {"memory": {"spare_bytes": int(spare_gib * GIB)}}, step, "no")


@pytest.mark.parametrize("seed", range(40))
def test_a_range_is_searched_for_exactly_the_largest_value_that_fits(seed):
    draw = random.Random(seed)
    size, power, lost = draw.uniform(0.05, 30), draw.choice([0.7, 1, 1, 2]), draw.uniform(0, 9)

    def rehearse(values):
        spare_gib = 60 - size * int(values["batch"]) ** power
        return trial(values, spare_gib, fits=spare_gib > lost)

    axes = search.parse_axes(["batch=1..500"], ["{batch}"])
    found = list(search.trials(axes, rehearse))
    largest = max(batch for batch in range(1, 501) if rehearse({"batch": batch}).passed)
    assert next(search.lines(axes, found)).split(",")[0] == f"the largest that fits: batch={largest}"
    assert len(found) <= 16


def test_a_failure_that_is_not_of_memory_ends_the_search_and_is_named():
    axes = search.parse_axes(["n=1..9"], ["{n}"])
    found = list(search.trials(axes, lambda v: trial(v, 9 - int(v["n"]), fits=int(v["n"]) < 3 or None)))
    assert "n=2, but the search ended because n=9 failed" in next(search.lines(axes, found))


def test_the_fastest_comes_first_and_results_within_the_error_are_not_told_apart():
    found = [
        trial({"x": "slow"}, 1, flops=0.30),
        trial({"x": "close"}, 1, flops=0.39),
        trial({"x": "large"}, 0, fits=False),
        trial({"x": "fast"}, 1, flops=0.40),
        trial({"x": "guessed"}, 1, flops=0.29, guessed=0.8),
        trial({"x": "old"}, 1, flops=0.15, gpus="a100"),
    ]
    lines = list(search.lines({}, found))[1:]
    assert [line.split(":")[0].strip()[2:] for line in lines] == "fast close slow guessed old large".split()
    assert ["that of x=fast" in line for line in lines] == [False, True, False, True, False, False]
    assert "takes 0.8 to 1.25 s" in lines[3]


def test_the_list_says_what_was_not_checked():
    found = [trial({"x": "a"}, 1, gpus="l4"), trial({"x": "b"}, 1, flops=0.1), trial({"x": "c"}, 1)]
    found[1].step.busy_seconds["collectives"] = 0.1
    found[1].summary["substituted"].append({"part": "NCCL", "instead": "gloo"})
    found[2] = found[2]._replace(step=None)
    _, unchecked, checked, untrained, tokens, substituted = search.lines({}, found)
    assert "no published run" in unchecked and "no published run" not in checked
    assert "training may need more" in untrained
    assert "--tokens" in tokens and substituted.startswith("Not tested: NCCL.")
    assert tokens not in search.lines({}, found, tokens_given=True)


def test_only_the_named_placeholders_are_filled():
    assert search.filled('{"batch": {n}, "{m}": {n}}', {"n": "4"}) == '{"batch": 4, "{m}": 4}'
