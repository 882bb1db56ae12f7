"""What every device must do for a rank (``interface.py``, design 2).

    class TestMine(DeviceConformance):
        capabilities = frozenset({"retains", "limited"})

        @pytest.fixture
        def bench(self):
            return MyBench()

Equal lineage means equal bits only if every device is deterministic and transfers states whole or not at all.
"""

from collections.abc import Callable
from typing import Any, ClassVar, Final

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from conformance.examples import example_settings
from conformance.suite import Conformance, needs

from .interface import Device
from .rank import Bench, Rank, Update, corpus, ranges, reduce, shape
from .ring import run_tap

Act = Callable[[Rank, Any], object]
UPDATES: Final = st.builds(Update, st.integers(0, 2), st.integers(1, 3), st.sampled_from([0.5, 1.0]))
TAKES: Final[dict[str, Act]] = {  # what allocates, given a donor with a frozen copy
    "exchange": lambda rank, _: rank.device.exchange(7, shape(rank.bench, 2), 0, zeros=True),
    "hold": lambda rank, _: rank.device.hold(7, shape(rank.bench, 2), 0),
    "freeze": lambda rank, _: rank.device.freeze("a", rank.now),
    "stage": lambda rank, donor: rank.device.stage("a", 0, donor.device.range_data("a", 0)),
    "restore": lambda rank, donor: rank.device.restore("a", donor.device.snapshot(), rank.now),
}
ALLOCATES: Final[dict[str, Act]] = {"launch": lambda rank, _: rank.compute(2), **TAKES}
FREES: Final[dict[str, Act]] = {
    "exchange": lambda rank, _: rank.device.drop(7),
    "hold": lambda rank, _: rank.device.drop(7),
    "freeze": lambda rank, _: rank.device.release("a"),
    "stage": lambda rank, _: rank.device.unstage("a"),
    "restore": lambda rank, _: rank.device.unstage("a"),
}


class DeviceConformance(Conformance):
    """Tests a device. Inherit from it, and provide the fixture ``bench``: a ``Bench`` that makes devices.

    examples:  how many random training histories are tested
    """

    SEAMS: ClassVar = (Bench, Device)
    SCOPE: ClassVar = "for the emulator only: Trainer does not take a device back end"
    CAPABILITIES: ClassVar = {
        "retains": "gradients are not kept for a retry, which computes them again",
        "limited": "its memory cannot be made to run out, so nobody knows what is left of it then",
    }
    examples: ClassVar[int] = 10

    @pytest.mark.randomised
    def test_g4_digests_are_equal_exactly_when_all_that_went_in_is(self, bench: Bench) -> None:
        @seed(self.seed)
        @example_settings(self.examples)
        @given(history=st.lists(UPDATES, max_size=2), last=UPDATES)
        def holds(history: list[Update], last: Update) -> None:
            digest = Rank(bench, 0).train(*history, last)
            assert digest == Rank(bench, 1).train(*history, last), "another replica, and the same history"
            samples, divisor, lr_factor = last
            others = [Update(samples + 1, divisor, lr_factor), Update(samples, divisor + 1, lr_factor)]
            others.append(Update(samples, divisor, lr_factor / 2))
            digests = {Rank(bench, 0).train(*history, other) for other in others}
            assert len({digest, Rank(bench, 0).train(*history), *digests}) == 5

        holds()

    def test_g4_a_frozen_copy_stays_as_it_was(self, bench: Bench) -> None:
        donor, catcher = Rank(bench, 0), Rank(bench, 1)
        then = donor.train(Update(1))
        name = donor.freeze()
        assert donor.train(Update(2)) != then
        catcher.fetch(donor, name, range(bench.ranges))
        catcher.device.install(1, name, catcher.now)
        assert catcher.device.digest() == then

    def test_g4_who_installs_a_state_trains_on_to_the_donors_bits(self, bench: Bench) -> None:
        """A replica that installs a donor's state must then train to the same bits as the donor. The ranges
        are fetched in reverse, because in a job they come from several donors in any order."""
        donor, catcher = Rank(bench, 0), Rank(bench, 1)
        before = catcher.device.digest()
        donor.train(Update(1), Update(2))
        name = donor.freeze()
        catcher.fetch(donor, name, range(bench.ranges)[::-1])
        assert catcher.device.digest() == before, "what is staged is not the state yet"
        catcher.now = catcher.device.install(2, name, catcher.now)
        assert (catcher.device.step, catcher.device.lineage) == (2, name)
        assert catcher.train(Update(3)) == donor.train(Update(3))

    def test_g4_a_damaged_range_is_not_intact(self, bench: Bench) -> None:
        donor, catcher = Rank(bench, 0), Rank(bench, 1)
        name = donor.freeze()
        for index in range(bench.ranges):
            data = donor.device.range_data(name, index)
            assert catcher.device.intact(index, data)
            assert not catcher.device.intact(index, bench.damaged(data))

    def test_g5_gradients_of_other_samples_or_another_state_are_not_reused(self, bench: Bench) -> None:
        rank = Rank(bench)
        rank.compute(1)
        assert not rank.device.can_reuse(ranges(2))
        assert not rank.compute(2, reuse=True).reused
        reduce([rank], 1)
        rank.apply(1, Update(2))
        assert rank.device.digest() == Rank(bench).train(Update(2))
        assert not rank.device.can_reuse(ranges(2)), "they are of the state before"

    def test_g5_gradients_that_were_not_finished_are_not_reused(self, bench: Bench) -> None:
        device = Rank(bench).device
        device.launch(ranges(1), corpus(1), False, 0.0)
        device.abort(0.0)
        assert not device.can_reuse(ranges(1))

    @needs("retains")
    def test_g5_a_retry_reuses_gradients_and_comes_to_the_same(self, bench: Bench) -> None:
        rank = Rank(bench)
        rank.compute(1)
        reduce([rank], 1)
        rank.device.drop(1)
        assert rank.device.can_reuse(ranges(1))
        assert rank.compute(1, reuse=True).reused
        reduce([rank], 2)
        rank.apply(2, Update(1))
        assert rank.device.digest() == Rank(bench).train(Update(1))

    def test_g6_all_members_and_learners_apply_the_sum_of_all(self, bench: Bench) -> None:
        def trained(*samples: int) -> int:
            ring = [Rank(bench, replica) for replica in range(len(samples))]
            for rank, number in zip(ring, samples, strict=True):
                rank.compute(number)
            learner = Rank(bench, len(ring))
            held = learner.device.hold(1, shape(bench, len(ring)), 1)
            run_tap(reduce(ring, 1, tapped=True)[1], held, shape(bench, len(ring)))
            for rank in (*ring, learner):
                rank.apply(1, Update(divisor=len(ring)))
            (digest,) = {rank.device.digest() for rank in (*ring, learner)}
            return digest

        assert len({trained(1, 2, 3), trained(1, 2, 4), trained(1, 4, 3), trained(4, 2, 3)}) == 4

    def test_g6_a_catcher_adds_nothing(self, bench: Bench) -> None:
        """A replica that is catching up must add zeros to the sum, even if it still has old gradients."""
        digests = set()
        for left_over in (False, True):
            rank, catcher = Rank(bench, 0), Rank(bench, 1)
            rank.compute(1)
            if left_over:
                catcher.compute(2)
            reduce([rank, catcher], 1, catchers=[catcher])
            for each in (rank, catcher):
                each.apply(1)
                digests.add(each.device.digest())
        assert len(digests) == 1

    def test_g8_nothing_is_done_before_it_was_asked_for(self, bench: Bench) -> None:
        rank, now = Rank(bench), 1000.0
        ready = rank.device.launch(ranges(1), corpus(1), False, now).ready
        assert len(ready) == len(bench.buckets) and now <= ready[0] and list(ready) == sorted(ready)
        assert rank.device.freeze("a", now) >= now

    def test_g11_a_snapshot_comes_back_to_the_bit(self, bench: Bench) -> None:
        rank, later = Rank(bench), Rank(bench, 1)
        then = rank.train(Update(1))
        name, saved = rank.device.lineage, rank.device.snapshot()
        rank.train(Update(2))
        later.device.restore(name, saved, later.now)
        later.device.install(1, name, later.now)
        assert later.device.digest() == then

    def test_g11_who_has_no_copy_gives_no_range(self, bench: Bench) -> None:
        rank = Rank(bench)
        assert rank.device.range_data("a", 0) is None
        rank.device.freeze("a", rank.now)
        assert rank.device.range_data("a", 0) is not None and rank.device.range_data("b", 0) is None
        rank.device.release("a")
        assert rank.device.range_data("a", 0) is None

    @needs("limited")
    @pytest.mark.parametrize("what", ALLOCATES)
    def test_g12_out_of_memory_changes_nothing(self, bench: Bench, what: str) -> None:
        rank, donor = Rank(bench, 0), Rank(bench, 1)
        donor.device.freeze("a", donor.now)
        rank.compute(1)

        def seen() -> tuple[object, ...]:
            device = rank.device
            state = (device.digest(), device.step, device.lineage)
            return (*state, device.can_reuse(ranges(1)), bench.used(device))

        before = seen()
        with bench.full(rank.device) as error, pytest.raises(error):
            ALLOCATES[what](rank, donor)
        assert seen() == before
        ALLOCATES[what](rank, donor)

    @pytest.mark.parametrize("what", TAKES)
    def test_g12_what_is_given_back_is_free_and_only_once(self, bench: Bench, what: str) -> None:
        rank, donor = Rank(bench, 0), Rank(bench, 1)
        donor.device.freeze("a", donor.now)
        before = bench.used(rank.device)
        FREES[what](rank, donor)  # there is nothing yet, which is no error
        TAKES[what](rank, donor)
        assert bench.used(rank.device) > before
        for _ in range(2):
            FREES[what](rank, donor)
            assert bench.used(rank.device) == before

    def test_g12_many_steps_and_recoveries_leave_nothing(self, bench: Bench) -> None:
        rank, donor, used = Rank(bench, 0), Rank(bench, 1), []
        for step in range(12):
            donor.train(Update(step))
            name = donor.freeze()
            rank.fetch(donor, name, range(bench.ranges))
            rank.now = rank.device.install(donor.device.step, name, rank.now)
            donor.device.release(name)
            used.append((bench.used(rank.device), bench.used(donor.device)))
        assert used[-1] == used[1]
