"""A fault costs in the emulation of ``fthsdp validate`` about what it costs the shipped runtime."""

import re

import pytest
from msgspec.structs import replace

from emulator.forecast.emulated import as_emulated, settings_of
from emulator.simulator.probe import BATCH
from emulator.virtual.emulation import STORAGE_S, Emulation
from faultinject import Schedule
from faultinject.vocabulary import Crash, Hang, Pause
from tests.forecast_inputs import parse_job

from .jobs import check, fault, job, times_of

STEP_S, START_S, STEPS = 5, 20, 24
JOB = """
cluster: {{gpus: 48, buildings: 1}}
model: {{parameters: 1e8, step_seconds: {STEP_S}}}
layout: {{replicas: {replicas}, min_replicas: 1}}
failures: {{restart_seconds: {START_S}}}
run: {{hours: {hours}}}
"""
AT_S = 1 + 2.5 * STEP_S
FAULTS = {
    "kill": (Crash(rank=(0, 1), at=AT_S), fault("crash", rank=[0, 1], at=START_S + AT_S)),
    "lost host": (
        Crash(host=(0, 0), at=AT_S),
        fault("link_flap", host=[0, 0], duration=999, at=START_S + AT_S),
    ),
    "hang": (Hang(rank=(0, 1), at=AT_S), fault("hang", rank=[0, 1], at=START_S + AT_S)),
    "freeze": (
        Pause(rank=(0, 0), duration=999, at=AT_S),
        fault("pause", rank=[0, 0], duration=999, at=START_S + AT_S),
    ),
}


def forecast_s(injected, replicas):
    text = JOB.format(STEP_S=STEP_S, START_S=START_S, replicas=replicas, hours=STEPS * STEP_S / 3600)
    planned = parse_job(text)
    settings = settings_of(planned, 0)
    settings = replace(settings, overrides={**settings.overrides, "prove": False})  # as the simulated script
    ends_s = []
    for faults in ((), sum(as_emulated(planned, iter([(injected,)])), ())):
        emulation = Emulation(settings, Schedule(faults=faults), lambda entry: None)
        emulation.run()
        ends_s.append(emulation.hub.over)
    missing_s = emulation.hub.steps_committed * STEP_S - emulation.hub.productive
    return ends_s[1] - ends_s[0] + missing_s


def simulated_s(simulator, injected, replicas):
    shape = {"replicas": replicas, "ranks": 2, "settings": {"catch_up": {"mode": "zeros"}}}
    if "host" in injected["fault"]:
        shape |= {"way": "nodes", "hosts": 2, "spares": 1}
    outcome = check(
        simulator, job(injected, step_s=STEP_S, start_s=START_S, save_s=STORAGE_S, until=STEPS, **shape)
    )
    steps_s = times_of(outcome, "reaches step")
    samples = max(map(int, re.findall(r'"checked_on": "(\d+) samples', "\n".join(outcome.log))))
    return steps_s[-1] - steps_s[0] - STEP_S * (min(STEPS, samples / BATCH / replicas) - 1)


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("kind", FAULTS)
def test_the_forecast_cost_of_a_fault_is_within_a_fifth_or_5_s_of_the_simulated(simulator, kind, replicas):
    emulated, simulated = FAULTS[kind]
    costs_s = forecast_s(emulated, replicas), simulated_s(simulator, simulated, replicas)
    print(f"{kind}, {replicas} replicas: forecast {costs_s[0]:.0f} s, simulated {costs_s[1]:.0f} s")
    assert costs_s[0] == pytest.approx(costs_s[1], rel=0.2, abs=5)
