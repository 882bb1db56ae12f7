"""With ``save_last``, holders of the final state exit only when it is saved or all attempts have failed."""

from __future__ import annotations

from ftruntime.protocol import messages as m
from ftruntime.protocol import store
from ftruntime.protocol.going_back import describe_saved
from ftruntime.protocol.last_save import ATTEMPTS_AT_END

from .builders import after, catch_up_plan, committed, everyone, head_at, head_of, job, life, stored, word
from .chair import Chair

CONFIG = job(save_last=True)
LAST = 3
FINAL = head_of(CONFIG, catch_up_plan(CONFIG, LAST), until=LAST)


def holder(replica, unsaved=0):
    return word(CONFIG, life(replica), LAST, FINAL.round, unsaved=unsaved)


def at_the_end(replica, config=CONFIG):
    return Chair(config, FINAL, replica=replica, records=[holder(m.replica) for m in everyone(CONFIG)])


def test_the_first_holder_saves_and_all_finish_once_the_head_lists_it():
    first, second = at_the_end(0), at_the_end(1)
    (written,) = first.asked(m.WriteCheckpoint)
    assert not second.asked(m.WriteCheckpoint | m.Finish) and not first.asked(m.Finish)
    first.done(written.order)
    (listing,) = first.requests(store.Cas)
    for c in (first, second):
        c.see(listing.head)
        assert c.asked(m.Finish)


def test_the_turn_passes_on_when_the_writer_fails_or_dies():
    after_failure, after_death = at_the_end(1), at_the_end(1)
    after_failure.hear(holder(0, unsaved=1))
    after_death.lease(life(0), False)
    assert after_failure.asked(m.WriteCheckpoint) and after_death.asked(m.WriteCheckpoint)


def test_a_failed_save_is_repeated_after_growing_pauses_and_then_given_up():
    c = at_the_end(0)
    for replica in (1, 2):
        c.hear(holder(replica, unsaved=ATTEMPTS_AT_END))
    pauses = []
    for _ in range(ATTEMPTS_AT_END - 1):
        c.done(failure="the disk is full")
        assert not c.asked(m.WriteCheckpoint | m.Finish)
        (timer,) = [timer for timer in c.timers() if timer.name == "save"]
        pauses.append(timer.after / CONFIG.timeouts.store)
        c.timer("save", timer.tag)
        assert c.asked(m.WriteCheckpoint)
    c.done(failure="the disk is full")
    assert pauses == [1, 2, 4, 8, 8] and c.asked(m.Finish)


def test_save_last_false_writes_nothing_at_the_end_even_with_periodic_checkpoints():
    config = job(1, save_last=False, checkpoint_every=2)
    head = head_at(config, LAST - 1, until=LAST)
    c = Chair(config, head)
    c.yes(head.round)
    c.see(committed(config, head, catch_up_plan(config, LAST)))
    c.done()
    assert c.leader.held.step == LAST
    assert not any(isinstance(x, m.WriteCheckpoint) for x in c.past_down + c.down)


def test_the_last_line_names_the_saved_step_and_the_lost_ones():
    def line(*steps):
        return describe_saved(after(FINAL, checkpoints=tuple(stored(CONFIG, step) for step in steps)))

    assert line(1, 3) == "step 3 is saved (checkpoint step-3)"
    assert line(2) == "step 3 is not saved: the newest saved state is step 2 (checkpoint step-2)"
    assert line() == "steps 1 to 3 are not saved: the newest saved state is step 0 (the job's initial state)"
