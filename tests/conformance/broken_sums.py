"""All-reduces that are broken in one way each, and the tests that must notice. Run by test_broken.py."""

import contextlib
import os
import threading
import time
from collections import defaultdict

import pytest
import torch

from conformance.allreduce import AllReduceConformance
from ftruntime.ftar.waiting import as_they_come, check_given_up, failure, is_there
from ftruntime.protocol.errors import ErrorClass
from ftruntime.seams import Failure

PATIENCE_S = 2.0
SUM = "test_g6_a_sum_is_that_of_all_members"
RETRIED = "test_g6_a_round_that_failed_halfway_is_retried_with_the_same_gradients"
ANY_TIME = "test_g11_whenever_a_member_gives_up_no_member_has_wrong_sums"


class Table:
    """Where members lay down what they have, round by round."""

    def __init__(self):
        self.rounds, self.changed = defaultdict(dict), threading.Condition()


class Sums:
    """The smallest all-reduce that passes."""

    notices = False

    def __init__(self, me, dtype, table):
        self.me, self.dtype, self.table, self.card = me, getattr(torch, dtype), table, str(me).encode()

    def meet(self, peer, card):
        pass

    def close(self):
        pass

    def order(self, members):
        return members

    def whom(self, absent):
        return tuple(member.replica for member in absent)

    def all_reduce(self, wanted):
        grads = self.exchange(wanted, "grads", self.read(wanted))
        self.add([grads[member] for member in self.order(wanted.members)], wanted.sums)
        self.exchange(wanted, "done", None)

    def read(self, wanted):
        grads = wanted.grads or [torch.zeros_like(out) for out in wanted.sums]
        return [grads[bucket].clone().view(self.dtype) for bucket in as_they_come(wanted)]

    def exchange(self, wanted, topic, content):
        until = time.monotonic() + PATIENCE_S
        with self.table.changed:
            laid = self.table.rounds[wanted.round, topic]
            laid[self.me] = content
            self.table.changed.notify_all()
            while absent := [member for member in wanted.members if member not in laid]:
                check_given_up(wanted.given_up)
                if time.monotonic() > until:
                    raise failure(ErrorClass.PEER_LOST, "timed out", self.whom(absent))
                self.table.changed.wait(0.01)
        return laid

    def add(self, every, sums):
        for bucket, out in enumerate(sums):
            total = every[0][bucket].clone()
            for grads in every[1:]:
                total += grads[bucket]
            out.copy_(total.view(torch.uint8))


class Base(AllReduceConformance):
    capabilities = frozenset({"bfloat16", "float16", "names"})
    made, fails, exact, takes_timeout = Sums, frozenset(), False, False

    @pytest.fixture
    def join(self):
        tables = []

        def join(me, dtype):
            if (me.replica, me.incarnation) == (0, 1):  # the first member of a ring
                tables.append(Table())
            return self.made(me, dtype, tables[-1])

        return (lambda me, dtype, timeout_s: join(me, dtype)) if self.takes_timeout else join


class TestGood(Base):
    """Nothing is wrong with it."""


class TestSumsInAnOrderOfItsOwn(Base):
    """Each member begins with itself: mathematically the same."""

    fails = frozenset({"test_g4_all_members_have_the_same_bits"})

    class made(Sums):
        def order(self, members):
            own = members.index(self.me)
            return members[own:] + members[:own]


class TestAnnouncesItsGradientsBeforeItCopiesThem(Base):
    """It gives the others some time for their copies, which suffices unless one of them is stalled."""

    fails = frozenset({"test_g6_a_member_may_stall_at_each_of_its_steps"})

    class made(Sums):
        def all_reduce(self, wanted):
            own = self.read(wanted)
            shown = [torch.zeros_like(grad) for grad in own]
            grads = self.exchange(wanted, "grads", shown)
            torch._foreach_copy_(shown, own)
            time.sleep(0.001)
            self.add([grads[member] for member in wanted.members], wanted.sums)
            self.exchange(wanted, "done", None)


class TestBlamesTheWrongOne(Base):
    fails = frozenset({"test_g10_who_does_not_come_is_named"})

    class made(Sums):
        def whom(self, absent):
            return (0,)


class TestKeepsWhatWasGivenUp(Base):
    """What was under way when a round failed gets into the next one."""

    fails = frozenset(
        {"test_g10_a_round_that_is_given_up_ends_and_leaves_nothing", "test_g10_who_does_not_come_is_named"}
    )

    class made(Sums):
        left = None

        def all_reduce(self, wanted):
            try:
                super().all_reduce(wanted)
            except Failure:
                self.left = True
                raise
            if self.left:
                self.left = False
                wanted.sums[0].view(self.dtype)[0] += 1


class TestForgetsTheSecondBucket(Base):
    fails = frozenset(
        {
            "test_g6_a_sum_is_that_of_all_members",
            "test_g6_bfloat16",
            "test_g6_float16",
            "test_g6_members_come_and_go",
            "test_g10_a_round_that_is_given_up_ends_and_leaves_nothing",
        }
    )

    class made(Sums):
        def add(self, every, sums):
            super().add(every, sums[:1])


class TestLeaksDescriptors(Base):
    report = "pytorch/pytorch#129868"
    fails = frozenset({"test_g12_rounds_leave_no_descriptors"})

    class made(Sums):
        def all_reduce(self, wanted):
            self.open = [*getattr(self, "open", []), os.open("/dev/null", os.O_RDONLY)]
            super().all_reduce(wanted)

        def close(self):
            for descriptor in self.open:
                os.close(descriptor)


class TestAddsToWhatTheBufferHeld(Base):
    fails = frozenset({SUM})

    class made(Sums):
        def add(self, every, sums):
            super().add([*every, [out.clone().view(self.dtype) for out in sums]], sums)


class TestLosesTheTailOfALongBucket(Base):
    fails = frozenset({SUM})

    class made(Sums):
        def add(self, every, sums):
            super().add(every, sums)
            sums[0][1 << 16 :] = 0


class TestSumsInPlace(Base):
    fails = frozenset({"test_g6_gradients_are_left_unchanged"})

    class made(Sums):
        def all_reduce(self, wanted):
            super().all_reduce(wanted)
            wanted.grads[0].copy_(wanted.sums[0])


class TestIgnoresDeviceEvents(Base):
    fails = frozenset({"test_g6_a_gradient_is_not_read_before_it_is_ready"})

    class made(Sums):
        def read(self, wanted):
            while wanted.ready < len(wanted.sums):
                time.sleep(0.001)
            return super().read(wanted._replace(events=None))


class TestSendsItsLastGradientWhenItHasNone(Base):
    fails = frozenset({"test_g6_a_member_without_gradients_adds_nothing"})

    class made(Sums):
        def read(self, wanted):
            self.last = super().read(wanted) if wanted.grads else self.last
            return self.last


class TestCompressesToBfloat16(Base):
    fails, says = frozenset({"test_g4_all_members_have_the_same_bits"}), "guarantee 6 (gradient)"

    class made(Sums):
        def read(self, wanted):
            return [grad.bfloat16().to(self.dtype) for grad in super().read(wanted)]


class TestHidesNan(Base):
    fails = frozenset({"test_g6_infinity_and_nan_reach_every_member"})

    class made(Sums):
        def read(self, wanted):
            return [grad.nan_to_num() for grad in super().read(wanted)]


class TestReturnsBeforeAnotherHasTheSums(Base):
    fails = frozenset({"test_g11_a_round_ends_only_when_a_second_member_has_the_sums"})

    class made(Sums):
        def exchange(self, wanted, topic, content):
            if topic != "done":
                found = super().exchange(wanted, topic, content)
                time.sleep(0.005 * self.me.replica)  # the last hop
                return found


class TestWritesAfterItHasFailed(Base):
    fails = frozenset({"test_g9_nothing_is_written_after_a_round_has_failed"})

    class made(Sums):
        def all_reduce(self, wanted):
            """As gloo would, which cannot abort a collective."""
            self.table.rounds["buffers"][self.me] = wanted.sums
            super().all_reduce(wanted)

        def add(self, every, sums):
            for buffers in list(self.table.rounds["buffers"].values()):
                super().add(every, buffers)


class TestWaitsOutItsTimeoutForADeadPeer(Base):
    fails = frozenset({"test_g10_a_round_that_is_given_up_ends_and_leaves_nothing"})
    report = "ml-explore/mlx#4060"

    class made(Sums):
        def all_reduce(self, wanted):
            super().all_reduce(wanted._replace(given_up=bool))


class TestAsksOnlyBeforeItBlocks(Base):
    fails = frozenset({"test_g10_the_news_of_a_silent_death_ends_the_round"})

    class made(Sums):
        def exchange(self, wanted, topic, content):
            check_given_up(wanted.given_up)
            return super().exchange(wanted._replace(given_up=bool), topic, content)


class TestKnowsPeersByReplicaOnly(Base):
    fails = frozenset({"test_g7_a_member_is_reached_in_its_next_life"})

    class made(Sums):
        def meet(self, peer, card):
            if self.table.rounds["cards"].setdefault(peer.replica, card) != card:
                raise failure(ErrorClass.PEER_LOST, "connection refused")


class TestCompressesOnlyLongBuckets(Base):
    fails = frozenset({"test_g4_all_members_have_the_same_bits"})

    class made(Sums):
        def read(self, wanted):
            return [g.bfloat16().to(self.dtype) if g.nbytes > 1 << 16 else g for g in super().read(wanted)]


class TestSums16BitsInAnOrderOfItsOwn(Base):
    fails = frozenset({"test_g6_bfloat16", "test_g6_float16"})

    class made(Sums):
        def order(self, members):
            own = members.index(self.me) if self.dtype != torch.float32 else 0
            return members[own:] + members[:own]


class TestClearsTheSumsAtOnce(Base):
    fails = frozenset({"test_g6_sums_are_not_written_before_their_memory_is_free"})

    class made(Sums):
        def read(self, wanted):
            wanted.sums[0].zero_()
            return super().read(wanted)


class TestWaitsOnlyForNews(Base):
    fails, patience_s = frozenset({"test_g8_a_member_that_waits_for_news_also_watches_the_device"}), 1.0

    class made(Sums):
        def read(self, wanted):
            while wanted.news and not is_there(wanted, len(wanted.sums) - 1):
                check_given_up(wanted.given_up)
                wanted.news.wait()
                wanted.news.clear()
            return super().read(wanted)


class TestOffersTwoBuffersInTurn(Base):
    fails = frozenset({"test_g6_sums_stay_as_they_are_during_later_rounds"})

    class made(Sums):
        buffers = ()

        def sum_buffers(self, sizes):
            fresh = [torch.empty(-(-size // 16) * 16, dtype=torch.uint8) for size in sizes]
            self.buffers = self.buffers[::-1] if len(self.buffers) == 2 else (*self.buffers, fresh)
            return self.buffers[-1]


class TestOnlyARingOfTwoWaitsForTheOther(Base):
    fails = frozenset({"test_g11_a_round_ends_only_when_a_second_member_has_the_sums"})

    class made(Sums):
        def exchange(self, wanted, topic, content):
            if topic != "done" or len(wanted.members) == 2:
                found = super().exchange(wanted, topic, content)
                time.sleep(0.01 * self.me.replica)  # the last hops
                return found


class TestCountsItsOwnBackwardPassAsAWait(Base):
    fails = frozenset({"test_g8_a_backward_pass_may_take_longer_than_the_timeout"})
    takes_timeout, timeout_s = True, 0.2

    class made(Sums):
        def read(self, wanted):
            until = time.monotonic() + 0.2 + wanted.patience_s
            return super().read(wanted._replace(given_up=lambda: time.monotonic() > until))


class TestWaitsForItsOwnGradientForEver(Base):
    fails = frozenset({"test_g10_a_member_gives_up_while_it_waits_for_its_own_gradient"})

    class made(Sums):
        def read(self, wanted):
            return super().read(wanted._replace(given_up=bool))


class TestRestoresTheGradientsOnlyIfItSucceeds(Base):
    fails = frozenset({RETRIED})

    class made(Sums):
        def all_reduce(self, wanted):
            first = wanted.grads[0].clone()
            wanted.grads[0].zero_()  # its scratch memory
            super().all_reduce(wanted._replace(grads=[first, *wanted.grads[1:]]))
            wanted.grads[0].copy_(first)


class TestTakesALateBucketIntoTheNextRound(Base):
    fails = frozenset({RETRIED})

    class made(Sums):
        def all_reduce(self, wanted):
            self.last = self.table.rounds[wanted.round - 1, "grads"]
            self.seen = set(self.last)
            super().all_reduce(wanted)

        def add(self, every, sums):
            super().add([*every, *(self.last[member] for member in self.last.keys() - self.seen)], sums)


class TestSaysAfterAnyFailureThatItHasTheSums(Base):
    fails, says = frozenset({RETRIED, ANY_TIME}), "Failure.whole"

    class made(Sums):
        def all_reduce(self, wanted):
            try:
                check_given_up(wanted.given_up)  # a member that comes last never waits, and would not ask
                super().all_reduce(wanted)
            except Failure as error:
                error.whole = True
                raise


class TestReturnsIfGivenUpWhileItAwaitsTheSecondCopy(Base):
    fails, says = frozenset({ANY_TIME}), "a second member has the sums"

    class made(Sums):
        def all_reduce(self, wanted):
            grads = self.exchange(wanted._replace(given_up=bool), "grads", self.read(wanted))
            if self.me != wanted.members[0]:  # which adds, and then sends the sums
                time.sleep(0.1)
                check_given_up(wanted.given_up)
            self.add([grads[member] for member in wanted.members], wanted.sums)
            with contextlib.suppress(Failure):
                self.exchange(wanted, "done", None)


class TestRaisesIfAPeerDoesNotListen(Base):
    fails, says = (
        frozenset({"test_g10_a_member_may_have_died_before_the_others_meet_it"}),
        "ConnectionRefused",
    )

    class made(Sums):
        def meet(self, peer, card):
            if card in self.table.rounds["closed"]:
                raise ConnectionRefusedError

        def close(self):
            self.table.rounds["closed"][self.card] = None


class TestLeaksADescriptorAtEachFailure(Base):
    fails, timeout_s = frozenset({"test_g12_failed_rounds_leave_no_descriptors"}), 0.1

    class made(Sums):
        def all_reduce(self, wanted):
            descriptor = os.open(os.devnull, os.O_RDONLY)
            super().all_reduce(wanted)
            os.close(descriptor)


class TestClosesNothing(Base):
    fails, timeout_s = frozenset({"test_g12_a_closed_back_end_leaves_no_descriptors"}), 0.1

    class made(Sums):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            os.open(os.devnull, os.O_RDONLY)
