"""A script with two Trainers trains what two plain loops train, whichever phase a replica dies in."""

from unittest import mock

import pytest
import torch
from msgspec.structs import replace

from ftruntime.checkpoints import folder_of
from ftruntime.checkpoints.notes import write_note
from ftruntime.checkpoints.phase_ends import EARLIER, END, PhaseEnd, own_end
from ftruntime.driver.process import AGAIN
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Steering
from ftruntime.protocol.registry import identity, take_over
from ftruntime.train.membership.environment import environment
from ftruntime.train.runs.phases import Phase
from tests.ftruntime.protocol.builders import head_at, job, stored

from . import two_phases
from .scripts import network, train, two_optimizers
from .test_jobs import not_exercised, run
from .test_trainee import ENVIRONMENT

ENDED = head_at(job(), 4, until=4, checkpoints=(stored(job(), 4),))
FIRST = PhaseEnd("first", "step-4", 4, 1, 0)


@pytest.fixture
def me(tmp_path):
    return environment({**ENVIRONMENT, "FTHSDP_CHECKPOINTS": str(tmp_path)})


@pytest.mark.parametrize(
    ("folder", "last", "earlier", "end", "is_new"),
    [
        ("first", "step-4", (), FIRST, False),
        ("first", "step-2", (), None, False),  # the job has gone back
        ("first", "step-4", (FIRST,), None, True),
        ("second", "", (), FIRST, False),
        ("second", "", (FIRST,), None, False),
    ],
)
def test_a_phase_is_passed_begun_or_joined_by_where_the_job_is(me, folder, last, earlier, end, is_new):
    write_note(me.checkpoints / "first" / END, FIRST)
    write_note(me.checkpoints / "second" / EARLIER, (FIRST,))
    phase = Phase(me, earlier)
    phase.locate(me.checkpoints / folder, last)
    assert (phase.end, phase.is_new) == (end, is_new)


def test_a_first_trainer_does_not_take_a_later_phase_for_its_own_if_the_storage_fails(me):
    (me.checkpoints / "second").mkdir()
    with mock.patch("ftruntime.train.runs.phases.earlier_ends", side_effect=OSError("stale file handle")):
        Phase(me).locate(me.checkpoints / "second", "", noted=1)
        with pytest.raises(ConfigError, match="phases cannot be read: stale file handle"):
            Phase(me).locate(me.checkpoints / "second", "", noted=2)


@pytest.mark.parametrize("by_script", [False, True])
def test_a_stop_leads_to_the_next_phase_only_if_the_script_has_ordered_it(me, by_script):
    head = replace(ENDED, steering=Steering(goal=100))
    if by_script:
        Phase(me).note_stop(head)
    with pytest.raises(SystemExit) as ended:
        Phase(me).following(head)
    assert ended.value.code == (AGAIN if by_script else 0)
    assert (own_end(folder_of(me.checkpoints, head.chain[0].lineage)) is not None) == by_script


def test_a_second_phase_is_refused_if_the_first_is_not_saved(me):
    with pytest.raises(ConfigError, match="step 4 is not saved"):
        Phase(me).following(replace(ENDED, checkpoints=()))


def test_the_begin_of_a_phase_is_no_rollback():
    head = take_over(replace(job(), initial_digest="second", replaces=identity(ENDED)), ENDED, 0, ())
    assert (head.end.step, head.rollback) == (0, None)


def test_random_numbers_after_a_loop_do_not_depend_on_its_steps():
    def drawn_after(steps):
        model = network()
        train(model, two_optimizers(model), steps)
        return torch.rand(())

    assert drawn_after(1) == drawn_after(2)


@pytest.mark.slow
def test_two_phases_equal_their_plain_loops_through_kills_in_and_between_them(tmp_path):
    run(tmp_path, "phases")
    folder = tmp_path / "phases"
    output = (folder / "output").read_text()
    assert (folder / "status").read_text() == "0" and "rolls back" not in output, output
    assert len(list(folder.glob("died-*"))) == 3
    assert "in backoff, it begins phase 2" in output, output
    for phase, (steps, expected) in enumerate(zip(two_phases.STEPS, two_phases.plain(), strict=True), 1):
        first, *_ = folder.glob(f"phase-{phase}-step-{steps}-*.pt")
        torch.testing.assert_close(torch.load(first), expected)
    assert len(list(folder.glob("phase-1-*.pt"))) == 1
    not_exercised(folder)
