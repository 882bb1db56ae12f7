"""The seeded search, its replay, and what it draws."""

import os
from contextlib import closing
from itertools import count, islice
from typing import get_args

import pytest
from msgspec.structs import replace

from conformance.simulator import SimulatorConformance
from emulator.simulator.client import Simulator
from emulator.simulator.costs import restart_s
from emulator.simulator.draw import kinds_for, numbered
from emulator.simulator.history import Finding, Habit, Outcome, dumps
from emulator.simulator.reduce import reduced
from emulator.simulator.validation import loads
from faultinject import kind_of

from .jobs import check, fault, job, times_of


@pytest.mark.slow
class TestTheRuntime(SimulatorConformance):
    examples = 15  # about a minute on a slow machine


@pytest.mark.parametrize("script", ["driver", pytest.param("trainer", marks=pytest.mark.slow)])
def test_a_history_replays_exactly_in_another_process_and_order(simulator, script):
    drawn = (numbered(1, number, script) for number in count())
    short = (one for one in drawn if restart_s(one) + one.step_s < 1)
    # With three replicas, FTAR has two neighbours whose order could vary.
    has_ring = script == "trainer"
    fitting = (one for one in short if one.has_ftar == has_ring == (one.launches[-1].replicas == 3))
    histories = list(islice(fitting, 2))
    with closing(Simulator()) as other:
        other.server = simulator.server  # a Trainer counts that module among its files, and sends its hash
        again = [other.run(loads(dumps(history).encode())) for history in reversed(histories)]
    assert [simulator.run(history) for history in histories] == again[::-1]
    assert simulator.run(replace(histories[-1], seed=1)).trace != again[0].trace


def test_drawn_histories_are_valid_and_span_all_kinds_and_durations():
    histories = [numbered(0, number) for number in range(1500)]
    assert all(loads(dumps(history).encode()) == history for history in histories)
    faults = [one.fault for history in histories for launch in history.launches for one in launch.faults]
    assert set(map(kind_of, faults)) == set(kinds_for("trainer", "nodes"))
    assert {"launcher.start", "fetch.ask", "restore.begin", "checkpoint.save"} <= {
        one.point for one in faults
    }
    assert max(getattr(one, "duration", 0) for one in faults) > 600
    steps_of_a_save = [history.save_s / history.step_s for history in histories]
    assert min(steps_of_a_save) < 0.02 and max(steps_of_a_save) > 800
    assert sum(history.step_s >= 5 for history in histories) > len(histories) / 5
    for name, least_s in {"step_s": 180, "start_s": 270, "compile_s": 270}.items():
        assert max(getattr(history, name) for history in histories) >= least_s
    assert any(min(history.fetch_s, history.replay_s) > history.step_s for history in histories)
    assert {history.script for history in histories if history.has_bucket} == {"driver", "trainer"}
    in_cloud = [one.launches[-1] for one in histories if one.has_bucket and one.script == "trainer"]
    firsts = [kind_of(launch.faults[0].fault) for launch in in_cloud if launch.faults]
    assert min(firsts.count("launcher_killed"), firsts.count("launcher_down")) > len(histories) / 200
    assert {habit for history in histories for habit in history.habits} == set(get_args(Habit))


@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_the_first_history_of_a_campaign_fetches_a_state_from_two_survivors(simulator, seed):
    history = numbered(seed, 0)
    (launch,) = history.launches
    target = launch.faults[0].fault.target().replica
    # A fault begins only if its rank reaches the point, and a delay of no time changes nothing.
    sends = (
        fault("message_delay", point="donor.send", rank=[replica, 0], seconds=1e-6, duration=1e-6)
        for replica in {0, 1, 2} - {target}
    )
    watched = replace(launch, faults=launch.faults + job(*sends, replicas=3).launches[0].faults)
    outcome = check(simulator, replace(history, launches=(watched,)))
    assert times_of(outcome, "3 of 3 replicas hold")[-1] > times_of(outcome, "2 of 3 replicas hold")[0]


def test_a_fifth_of_the_histories_leaves_several_survivors():
    for number in range(0, 100, 5):
        (launch,) = numbered(0, number).launches
        assert launch.replicas == 3 and launch.faults


def test_a_history_goes_on_for_ten_steps_after_a_fault_at_its_end(simulator):
    late = fault("crash", rank=[0, 0], point="apply.done", step=3)
    assert times_of(check(simulator, job(late, until=4, step_s=0.1, calm_steps=10)), "reaches step 14")


def test_reducing_keeps_only_what_the_first_finding_needs():
    def run(history):
        kinds = [kind_of(one.fault) for one in history.launches[0].faults]
        is_lost = "job_killed" in kinds and "checkpoint_every" in history.settings
        return Outcome((Finding("lost save" if is_lost else "stall", ""),))

    faults = fault("crash", rank=[1, 1]), fault("job_killed", calls=3), fault("notice")
    large = job(*faults, replicas=2, ranks=2, save_s=5, settings={"checkpoint_every": 2, "fan_out": 2})
    assert reduced(large, run) == job(fault("job_killed"), settings={"checkpoint_every": 2})


def test_a_simulator_closes_although_a_fork_holds_its_pipes():
    simulator = Simulator()
    server = simulator._start("driver")
    with open(os.dup(server.stdin.fileno()), "wb"):
        simulator.close()
    assert server.returncode is not None
