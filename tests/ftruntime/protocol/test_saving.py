"""One rule of turns, retries and deadlines serves every reason to save."""

import pytest

from ftruntime.protocol import messages as m
from ftruntime.protocol import steering, store
from ftruntime.protocol.effects import Exit, FindCheckpoints, Note, SetTimer, StoreCall
from ftruntime.protocol.going_back import describe_saved
from ftruntime.protocol.head import Written
from ftruntime.protocol.milestones import listed
from ftruntime.protocol.save_turns import SaveLimits

from .builders import (
    after,
    catch_up_plan,
    committed,
    head_at,
    head_of,
    job,
    life,
    recovering,
    stored,
    train_plan,
)
from .chair import Chair

CONFIG = job(save_last=True)
LAST = 3
FINAL = head_of(CONFIG, catch_up_plan(CONFIG, LAST), until=LAST)
LAST_SAVES = ["sigterm", "error", "end"]
every_reason = pytest.mark.parametrize("reason", ["steps", "order", *LAST_SAVES])


class Leaders:
    """Three leaders that need a save for ``reason``. They hear each other's records, and their timers for
    saves fire by a clock. Unless the save is their last, they commit a step each second."""

    def __init__(self, reason, **settings):
        self.config = job(**{"save_last": True, "checkpoint_every": 100 * (reason == "steps")} | settings)
        self.trains = reason not in LAST_SAVES
        self.head = FINAL if reason == "end" else head_at(self.config, 299)
        self.chairs = [Chair(self.config, self.head, replica=replica) for replica in range(3)]
        self.now, self.due = 0, {}
        for c in self.chairs if reason in ("sigterm", "error") else ():
            c._happens(c.leader.notice if reason == "sigterm" else c.leader.stopped)
        if reason == "order":
            self.show(steering.save(self.head))
        self.wait(1)

    def show(self, head):
        self.head = head
        for c in self.chairs:
            c.see(head)

    def talk(self):
        for speaker in self.chairs * 3:
            for c in self.chairs:
                c.hear(speaker.leader.session.said)
        for c in self.chairs:
            for timer in (timer for timer in effects(c, SetTimer) if timer.name == "save"):
                self.due.setdefault((c, timer.tag), self.now + timer.after)

    def wait(self, seconds):
        for _ in range(seconds):
            self.talk()
            self.now += 1
            for (c, tag), due in list(self.due.items()):
                if self.now - 1 < due <= self.now:
                    c.timer("save", tag)
            if self.trains:
                plan = train_plan(self.config, self.head.end.step + 1, tuple(c.me for c in self.chairs))
                self.show(committed(self.config, self.head, plan))
                for c in self.chairs:
                    c.yes(c.run.round)
                    if c.state == "SEALING":  # a peer has died
                        c.sealed(c.run.round, True)
                    c.done()
            self.talk()

    @property
    def writers(self):
        return [c.replica for c in self.chairs if c.leader.saving.writing]

    def end_save(self, replica, failure="", seconds=0.0):
        """Let the ranks of ``replica`` answer, and return the checkpoint if its leader then lists it."""
        c = self.chairs[replica]
        c.leader.saving.seconds = seconds
        c.done(c.leader.saving.writing[0], failure)
        if not failure:
            calls = [call for call in effects(c, StoreCall) if isinstance(call.request, store.Cas)]
            self.show(calls[-1].request.head)
            c.answer(store.Cas, store.CasDone(True, self.head))
            return self.head.checkpoints[-1]

    @property
    def gone(self):
        told = [any(isinstance(x, m.Finish | m.Dismiss) for x in c.past_down + c.down) for c in self.chairs]
        return [
            c.replica for c, is_told in zip(self.chairs, told, strict=True) if is_told or effects(c, Exit)
        ]


def effects(c, kind):
    return [effect for effect in c.past + c.out if isinstance(effect, kind)]


@every_reason
def test_one_replica_saves_once_and_nobody_exits_before(reason):
    leaders = Leaders(reason)
    leaders.wait(15)
    assert leaders.writers == [0] and not leaders.gone
    assert leaders.end_save(0).name.endswith("-candidate") == (reason == "error")
    leaders.wait(3)
    assert not leaders.writers and leaders.gone == ([] if leaders.trains else [0, 1, 2])


@every_reason
@pytest.mark.parametrize("fate", ["fails", "dies", "hangs"])
def test_the_turn_passes_on_from_a_writer_that(reason, fate):
    leaders = Leaders(reason)
    if fate == "fails":
        leaders.end_save(0, "the disk is full")
    if fate == "dies":
        del leaders.chairs[0]
        for c in leaders.chairs:
            c.lease(life(0), False)
    leaders.wait(19 if fate == "hangs" else 1)
    assert len(set(leaders.writers) - {0}) == 1 and (0 in leaders.writers) == (fate == "hangs")


@pytest.mark.parametrize("reason", LAST_SAVES)
def test_the_only_holder_saves_although_its_lease_has_lapsed(reason):
    leaders = Leaders(reason)
    leaders.chairs = leaders.chairs[2:]
    for replica in (2, 1, 0):
        leaders.chairs[0].lease(life(replica), False)
    leaders.wait(3)
    assert leaders.writers == [2] and not leaders.gone


@every_reason
def test_a_save_counts_although_its_turn_has_passed_on(reason):
    leaders = Leaders(reason)
    step = leaders.head.end.step
    leaders.wait(20)
    assert leaders.end_save(0).step == step


@every_reason
def test_failed_saves_are_repeated_until_the_deadline_and_reported_once(reason):
    leaders = Leaders(reason)
    failed_at = []
    while leaders.now < 60:
        for replica in leaders.writers:
            leaders.end_save(replica, "the server is away")
            failed_at.append(leaders.now)
        leaders.wait(1)
    assert failed_at[-1] in (range(21, 27) if reason in ("sigterm", "error") else range(45, 52))
    assert leaders.gone == ([] if leaders.trains else [0, 1, 2])
    assert [note.what for note in effects(leaders.chairs[0], Note)].count("unsaved") == 1


def test_turns_are_skipped_while_a_save_runs():
    leaders = Leaders("steps", checkpoint_every=5)
    leaders.wait(12)
    assert leaders.writers == [0] and leaders.end_save(0).step == 300
    leaders.wait(3)
    assert leaders.end_save(*leaders.writers).step == 315


def test_a_save_is_not_doubled_if_an_earlier_one_took_as_long():
    leaders = Leaders("steps", checkpoint_every=5)
    leaders.end_save(0, seconds=30.0)
    leaders.wait(40)
    assert leaders.writers == [1]


def test_a_candidate_displaces_no_checkpoint_and_goes_with_the_next():
    candidate = Leaders("error").end_save(0)
    periodic = [stored(CONFIG, step) for step in (10, 20, 30, 400)]
    assert listed(CONFIG, [*periodic[:3], candidate]) == (*periodic[:3], candidate)
    assert listed(CONFIG, [*periodic, candidate]) == tuple(periodic[1:])


@pytest.mark.parametrize(
    ("settings", "seconds", "advice"),
    [
        ({}, 6.0, []),
        ({"checkpoint_every": 5}, 6.0, ["save_every from 5 to 9"]),
        ({"save_minutes": 0.05}, 6.0, ["save_minutes from 0.05 to 1"]),
        ({}, 60.0, ["its grace period, and FTHSDP_NOTICE_SECONDS from 25 to 90"]),
    ],
)
def test_a_slow_save_names_the_setting_to_change(settings, seconds, advice):
    leaders = Leaders("steps", **settings)
    leaders.wait(6)
    leaders.end_save(0, seconds=seconds)
    said = [note.detail for note in effects(leaders.chairs[0], Note) if note.what == "slow-save"]
    assert [line.partition("raise ")[2] for line in said] == advice


def test_a_rollback_first_lists_the_checkpoint_of_a_dead_writer():
    config = job(1)
    c = Chair(config, recovering(head_at(config, 5)), step=0, limits=SaveLimits(can_search=True))
    c.hear(c.leader.session.said)
    assert effects(c, FindCheckpoints) == [FindCheckpoints(0)] and not c.requests()
    c._happens(c.leader.checkpoints_found, (Written(stored(config, 4), 5),))
    (listing,) = c.requests(store.Cas)
    c.answer(store.Cas, store.CasDone(True, listing.head))
    c.answer(store.Read, store.View(listing.head, (c.leader.session.said,), (c.me,)))
    assert c.requests(store.Cas)[0].head.rollback.to_step == 4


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
