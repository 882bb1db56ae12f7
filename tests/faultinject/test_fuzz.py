"""Tests how the cases of a fuzz campaign are drawn and shrunk, without running them."""

import msgspec
import pytest

from emulator.fuzz.run import settings_of
from faultinject import KINDS, JobShape, Phase, check, kind_of
from faultinject.fuzz import Case, draw_case, shrink
from faultinject.fuzz.draw import JUST_THEN
from faultinject.fuzz.promised import is_promised
from faultinject.points import POINTS
from faultinject.vocabulary import (
    CorruptGradient,
    Crash,
    LauncherEarly,
    LinkFlap,
    MessageReorder,
    NanGradient,
    OtherProgram,
    Pause,
    ReplicaLostForEver,
    StoreEmpty,
    StoreLostAnswer,
    StoreRestoredOld,
    StoreSlow,
    Zombie,
)

MANY = 500
THREE = JobShape(replicas=3, ranks_per_replica=2, min_replicas=2)

# Settings that cases cannot have, each with the reason.
NOT_DRAWN = {
    "catch_up.held_bytes": "its valid values depend on the drawn buckets",
    "origin.skips": "only an operator's order makes them",
    "revision": "it has no effect",
    "checksum_every": "it has no effect",
    "ftar.wire_dtype": "emulated gradients are not rounded",
    "save_minutes": "a Trainer acts on it, with the request of an operator, and the protocol never reads it",
    "replaces": "it names the stopped job that a second submission takes over, and a case is one submission",
}


@pytest.fixture(scope="module")
def cases():
    return [draw_case(11, number) for number in range(MANY)]


@pytest.mark.slow
def test_a_case_is_a_function_of_seed_and_number(cases):
    assert [draw_case(11, case.number) for case in reversed(cases)] == cases[::-1]
    assert draw_case(12, 0) != cases[0] and cases[0].faults != cases[1].faults


def test_every_drawn_case_is_valid_and_covered_by_the_guarantees(cases):
    for case in cases:
        check(case.schedule, case.shape)
        assert case.faults and is_promised(case.faults, case.shape), case
        settings_of(case).check()


def test_every_kind_phase_and_choice_is_drawn(cases):
    faults = [fault for case in cases for fault in case.faults]
    assert {kind_of(fault) for fault in faults} == set(KINDS)
    assert {fault.phase for fault in faults} == {None, *Phase}
    assert {case.job["replicas"] for case in cases} == {2, 3, 4}
    assert {case.job["catch_up"] for case in cases} == {"tap", "zeros"}


def _settings(config, prefix=""):
    """Flatten a configuration to its values by dotted path."""
    flat = {}
    for name, value in msgspec.structs.asdict(config).items():
        table = isinstance(value, msgspec.Struct)
        flat |= _settings(value, f"{name}.") if table else {prefix + name: value}
    return flat


def test_every_setting_of_a_job_is_drawn_with_more_than_one_value():
    drawn = [_settings(settings_of(draw_case(0, number)).job_config()) for number in range(400)]
    constant = {path for path in drawn[0] if len({config[path] for config in drawn}) == 1}
    assert constant == set(NOT_DRAWN), "give a new setting its values in faultinject/fuzz/settings.py"


def test_the_defaults_of_a_trainer_are_drawn_often(cases):
    configs = [settings_of(case).job_config() for case in cases]
    alike = [c for c in configs if (c.stragglers, c.compare_every) == ("ease", 100)]
    on_gpus = [c for c in alike if (c.ftar.sums, c.catch_up.mode, c.served_rounds) == ("ftar", "zeros", 1)]
    assert len(alike) > len(cases) / 4 and len(alike) / 4 < len(on_gpus) < len(alike)


def test_some_outages_last_longer_than_the_bound_on_progress(cases):
    longest = [max(getattr(fault, "duration", None) or 0 for fault in case.faults) for case in cases]
    assert sum(seconds > 1200 for seconds in longest) > len(cases) / 20


def test_shrinking_keeps_only_the_settings_that_the_failure_needs():
    overrides = {"compare_every": 1, "origin": {"step": 5}, "batch": "constant", "stream_ends": [9] * 32}
    case = msgspec.structs.replace(a_case([CRASH]), job={**ROOMY, "overrides": overrides})
    small = shrink(case, lambda case: settings_of(case).job_config().batch == "constant")
    assert (small.job["overrides"], small.job["steps"]) == ({"batch": "constant"}, 15)


def test_a_case_uses_only_a_subset_of_the_fault_kinds(cases):
    """Swarm: some cases have many faults of one kind or two; of an even mixture less than one would."""
    longest = [case for case in cases if len(case.faults) >= 4]
    assert sum(len({kind_of(fault) for fault in case.faults}) <= 2 for case in longest) >= 5


def test_some_faults_strike_at_one_event_around_a_commit(cases):
    exact = [fault for case in cases for fault in case.faults if fault.point in JUST_THEN]
    assert {fault.point for fault in exact} == set(JUST_THEN)
    for fault in exact:
        rank = getattr(fault, "rank", None)
        assert POINTS[fault.point].where == "rank" or rank is None or rank[1] == 0, "others never reach it"


CRASH = Crash(at=50.0, rank=(0, 0))
NOT_PROMISED = {
    "late messages keep resetting connections within replicas": [
        MessageReorder(at=1.0, replica=r, duration=2000.0, seconds=30.0) for r in (0, 1)
    ],
    "too many run out of retries": [LinkFlap(at=1.0, replica=r, duration=2000.0) for r in (0, 1)],
    "too many are not admitted for long": [OtherProgram(at=1.0, replica=r, duration=2000.0) for r in (0, 1)],
    "one runs out of retries while most keep failing": [
        LinkFlap(at=1.0, replica=0, duration=2000.0),
        LinkFlap(at=1.0, replica=1, duration=50.0),
    ],
    "too many are gone for ever": [ReplicaLostForEver(at=1.0, replica=r) for r in (0, 1)],
    "a zombie that nobody succeeds": [
        Zombie(at=1.0, replica=0, delay=5.0),
        ReplicaLostForEver(at=2.0, replica=0),
    ],
    "a successor that is removed at once": [
        LauncherEarly(at=1.0, replica=0),
        ReplicaLostForEver(at=1.0, replica=0),
    ],
    "who knew the head is dead": [CRASH, StoreRestoredOld(at=60.0, versions=2)],
    "somebody may be away by then": [Crash(step=1, phase=Phase.VOTE, rank=(0, 0)), StoreEmpty(at=60.0)],
    "a gradient may end a replica": [NanGradient(at=50.0, rank=(0, 0)), StoreEmpty(at=60.0)],
    "nobody has heard of the head": [StoreSlow(at=58.0, factor=20.0, duration=10.0), StoreEmpty(at=60.0)],
    "answers may be lost at any time": [StoreLostAnswer(step=1, phase=Phase.COMMIT), StoreEmpty(at=60.0)],
    "lost before anybody has seen it": [StoreEmpty(at=1.0)],
    "lost twice at once": [StoreEmpty(at=60.0), StoreRestoredOld(at=61.0, versions=1)],
}
PROMISED = {
    "all messages are a little late for long": [
        MessageReorder(at=1.0, replica=r, duration=2000.0, seconds=10.0) for r in (0, 1)
    ],
    "one runs out of retries": [LinkFlap(at=1.0, replica=0, duration=2000.0)],
    "a link between replicas is down for long": [LinkFlap(at=1.0, link=((0, 0), (1, 0)), duration=2000.0)],
    "all crash at once": [Crash(at=50.0, rank=(r, 0)) for r in range(3)],
    "one is gone for ever": [ReplicaLostForEver(at=1.0, replica=2), CRASH],
    "the head is lost, and all are there": [StoreEmpty(at=60.0)],
    "lost twice, long after each other": [StoreEmpty(at=60.0), StoreEmpty(at=160.0)],
    "slow long before": [StoreSlow(at=10.0, factor=20.0, duration=10.0), StoreEmpty(at=60.0)],
}


@pytest.mark.parametrize("why", NOT_PROMISED)
def test_schedules_outside_the_guarantees_are_rejected(why):
    assert not is_promised(NOT_PROMISED[why], THREE)


@pytest.mark.parametrize("why", PROMISED)
def test_schedules_within_the_guarantees_are_accepted(why):
    assert is_promised(PROMISED[why], THREE)


def a_case(faults):
    return msgspec.structs.replace(draw_case(0, 0), job=ROOMY, faults=tuple(faults))


ROOMY = {**draw_case(0, 0).job, "replicas": 4, "ranks_per_replica": 5, "min_replicas": 3, "steps": 20}


def test_shrinking_keeps_the_faults_that_the_failure_needs():
    faults = [Pause(at=17.3, replica=n, duration=100.0) for n in range(4)]
    faults.insert(2, Crash(at=33.125, rank=(1, 2)))
    small = shrink(a_case(faults), lambda case: any(isinstance(fault, Crash) for fault in case.faults))
    (crash,) = small.faults
    assert crash == Crash(at=33.0, rank=(1, 2)) and small.job["replicas"] == 2
    assert small.job["ranks_per_replica"] == 3, "the rank that is hit must be there"


def test_shrinking_tries_only_valid_covered_cases_and_a_bounded_number():
    asked = []

    def fails(case: Case) -> bool:
        asked.append(case)
        return False

    case = a_case([StoreEmpty(at=60.5), CorruptGradient(at=70.5, rank=(3, 4)), StoreEmpty(at=160.5)])
    assert shrink(case, fails, tries=9) is case and len(asked) == 9
    for other in asked:
        check(other.schedule, other.shape)
        assert is_promised(other.faults, other.shape)
