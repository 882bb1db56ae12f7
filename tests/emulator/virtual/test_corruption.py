"""A gradient that silently goes wrong is a violation, unless a fault injected on that rank explains it."""

import math
from typing import Any

import pytest

from emulator.virtual.config.settings import RunSettings
from emulator.virtual.emulation import Emulation
from faultinject import loads
from faultinject import vocabulary as v
from faultinject.checker import check

from .kept_log import KeptLog
from .whole_job import run

FAULT = '{"schema": 1, "faults": [{"kind": "corrupt_gradient", "rank": [1, 2], "at": 30.0}]}'


@pytest.fixture(scope="module")
def log() -> list[list[object]]:
    """The log of a real run in which rank (1, 2) computes one wrong gradient."""
    settings = RunSettings(replicas=3, ranks_per_replica=4, steps=6)
    kept = KeptLog()
    Emulation(settings, loads(FAULT, settings.shape()), kept).run()
    kept.close()
    return [list(entry) for entry in kept.kept]


def test_the_injected_corruption_is_seen_and_every_invariant_holds(log: list[list[object]]) -> None:
    result = check(log)
    assert result.ok, result.failures
    assert result.corruptions_seen == 1


def test_without_the_fault_in_the_log_the_same_gradient_is_a_violation(log: list[list[object]]) -> None:
    result = check([entry for entry in log if entry[0] != "fault"])
    assert result.invariants["gradient"].violated == 1
    assert result.corruptions_seen == 0


@pytest.mark.parametrize("rank", [[1, 1], [0, 2]])
def test_an_injected_corruption_of_another_rank_does_not_excuse_a_wrong_gradient(
    log: list[list[object]], rank: list[int]
) -> None:
    changed = [
        [kind, t, {"kind": "corrupt_gradient", "rank": rank}] if kind == "fault" else [kind, t, *rest]
        for kind, t, *rest in log
    ]
    assert check(changed).invariants["gradient"].violated == 1


# -- states, and data on its way ------------------------------------------------------------------

STATE = [v.CorruptParameter, v.CorruptOptimizer]


@pytest.mark.slow
@pytest.mark.parametrize("kind", STATE)
@pytest.mark.parametrize("fidelity", ["fingerprint", "tensor"])
def test_a_corrupt_state_is_detected_and_explained_by_its_fault(kind: Any, fidelity: str) -> None:
    ran = run([kind(rank=(1, 1), at=50.0)], steps=8, fidelity=fidelity)
    assert ran.result.ok, ran.result.failures
    assert ran.result.corruptions_seen == 1


@pytest.mark.parametrize("kind", [v.CorruptGradient, *STATE])
def test_several_flipped_bits_are_detected_as_one_corruption(kind: Any) -> None:
    ran = run([kind(rank=(1, 1), at=50.0, bits=16)], steps=8)
    assert ran.result.ok, ran.result.failures
    assert ran.result.corruptions_seen == 1


@pytest.mark.parametrize("kind", STATE)
def test_without_the_fault_in_the_log_the_same_state_is_a_violation(kind: Any) -> None:
    ran = run([kind(rank=(1, 1), at=50.0)], steps=8)
    found = check([entry for entry in ran.entries if entry[0] != "fault"])
    assert found.invariants["equality"].violated and not found.corruptions_seen


@pytest.mark.parametrize("replica", range(3))
def test_a_corrupt_state_is_counted_whichever_replica_logs_that_step_first(replica: int) -> None:
    log = [list(entry) for entry in run([], replicas=3, steps=4).entries]
    last = max(i for i, e in enumerate(log) if e[0] == "applied" and (e[2], e[4]) == (replica, 1))
    log[last][15] ^= 1
    log.insert(last, ["fault", log[last][1], {"kind": "corrupt_parameter", "rank": [replica, 1]}])
    found = check(log)
    assert found.corruptions_seen == 1 and not found.invariants["equality"].violated


def test_a_corrupt_state_spreads_to_the_replica_that_fetches_it() -> None:
    """The replica that comes back has some ranges from a donor that is well, and some from the other."""
    faults = [v.CorruptParameter(rank=(1, 1), at=50.0), v.Crash(rank=(2, 0), at=80.0)]
    ran = run(faults, steps=14)
    assert ran.result.ok, ran.result.failures
    assert ran.result.corruptions_seen == 2


def test_a_restart_repairs_a_corrupt_state() -> None:
    faults = [v.CorruptParameter(rank=(1, 1), at=50.0), v.Crash(rank=(1, 0), at=80.0)]
    ran = run(faults, replicas=2, min_replicas=1, steps=16)
    assert ran.result.ok and ran.result.corruptions_seen == 1
    states = {process.device.digest() for (_, p), process in ran.emulation.processes.items() if p == 1}
    assert len(states) == 1, "it installed what the other has"


def test_an_infinite_gradient_skips_the_update_at_all_replicas() -> None:
    ran = run([v.InfGradient(rank=(1, 1), at=50.0)], steps=6, fidelity="tensor")
    assert ran.result.ok, ran.result.failures
    skipped = [entry for entry in ran.of("applied") if entry[10] == [math.inf]]
    assert len({entry[5] for entry in skipped}) == 1 and len({entry[2] for entry in skipped}) == 3
    assert all(entry[8] == entry[15] for entry in skipped), "the state is what it was"


CHUNK = v.CorruptChunk(rank=(1, 1), step=2, phase="ftar", count=2)


@pytest.mark.slow
def test_a_chunk_corrupted_in_transit_is_never_used() -> None:
    ran = run([CHUNK])
    assert ran.result.ok and ran.result.corruptions_seen == 0
    clean = run([])
    assert ran.emulation.messages > clean.emulation.messages, "it was sent again"


def test_the_checker_detects_a_corrupt_chunk_if_checksums_are_ignored(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        "emulator.virtual.devices.fingerprint.FingerprintDevice.chunk_sum", lambda self, data: 0
    )
    assert run([CHUNK]).result.invariants["gradient"].violated


@pytest.mark.slow
def test_a_damaged_checkpoint_is_skipped() -> None:
    """Everybody dies: back to the checkpoint before, or to the beginning."""
    dead = [v.Crash(replica=r, at=160.0) for r in range(3)]
    job = {"checkpoint_every": 2, "steps": 10, "min_replicas": 2}
    whole = run(dead, **job)
    (to,) = [entry[9]["to_step"] for entry in whole.of("head") if entry[9]]
    assert to > 0
    for damage in ("torn", "truncated", "missing"):
        ran = run([v.CheckpointDamaged(position=1, damage=damage, at=159.0), *dead], **job)
        assert ran.result.ok, ran.result.failures
        *_, back = [entry[9]["to_step"] for entry in ran.of("head") if entry[9]]
        assert back < to


# -- found by the replicas themselves --------------------------------------------------------------

COMPARED = {"overrides": {"compare_every": 1}, "steps": 12}


@pytest.mark.parametrize("fidelity", ["fingerprint", "tensor"])
def test_comparing_states_identifies_the_corrupt_replica(fidelity: str) -> None:
    ran = run([v.CorruptParameter(rank=(1, 1), at=50.0)], fidelity=fidelity, **COMPARED)
    assert ran.result.ok, ran.result.failures
    left = [entry for entry in ran.of("exit") if entry[2] == 1]
    assert len(left) == 1 and "rank 1 of replica 1 differs in the state at step" in left[0][4]
    assert len(ran.of("exit")) == 1, "nobody else has left"
    states = {process.device.digest() for (_, p), process in ran.emulation.processes.items() if p == 1}
    assert len(states) == 1, "it has installed what the others have"


@pytest.mark.slow
def test_comparing_equal_states_changes_nothing() -> None:
    plain, compared = (
        run([], ranks_per_replica=6),
        run([], ranks_per_replica=6, overrides={"compare_every": 1}),
    )
    assert compared.emulation.messages > plain.emulation.messages
    heads = [[entry[4:9] for entry in ran.of("head")] for ran in (plain, compared)]
    assert heads[0] == heads[1]


# -- gradients that are not finite -----------------------------------------------------------------


@pytest.mark.parametrize("kind", [v.InfGradient, v.NanGradient])
def test_a_step_is_retried_without_the_one_replica_whose_gradient_is_not_finite(kind: Any) -> None:
    ran = run([kind(rank=(1, 1), at=50.0)], overrides={"not_finite": "exclude"}, steps=8)
    assert ran.result.ok, ran.result.failures
    assert not ran.of("exit"), "nobody has left"
    trained = [[who[0] for who in plan["contributors"]] for plan in ran.plans if plan["kind"] == "train"]
    assert [who for who in trained if who != [0, 1, 2]] == [[0, 2]] * (
        len(trained) - trained.count([0, 1, 2])
    )
    assert [0, 2] in trained and trained[-1] == [0, 1, 2]
    assert any("rank 1 of replica 1 is not finite" in note[4] for note in ran.notes if note[2] == "sealing")


def test_a_job_stops_without_restart_after_too_many_skipped_updates() -> None:
    faults = [v.InfGradient(rank=(r, 0), at=50.0 + 20.0 * n) for n in range(3) for r in range(3)]
    ran = run(faults, overrides={"max_skipped": 2}, fidelity="tensor", steps=40, max_virtual_hours=0.2)
    reasons = {entry[4] for entry in ran.of("exit")}
    assert ran.emulation.steps_committed < 10, reasons
    assert all("the gradients of 2 steps in a row were not finite" in reason for reason in reasons)
