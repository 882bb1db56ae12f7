"""What an all-reduce across replicas must do (design 3.4, ``ftruntime.seams.AllReduce``).

    class TestMine(AllReduceConformance):
        capabilities = frozenset({"bfloat16"})
        sums = "mine"  # as in FTHSDP_SUMS

Instead of ``sums`` a class may have a fixture ``join`` that gives ``lambda me, dtype, timeout_s: Mine(...)``;
the last parameter is optional. Neither a job nor another process can load such a back end, so some tests are
skipped and it cannot be certified.
"""

import gc
import inspect
import itertools
import math
import random
import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, wait
from contextlib import ExitStack, closing
from functools import partial
from typing import Any, ClassVar, Final, Literal

import psutil
import pytest
import torch
from hypothesis import strategies as st

from conformance.broken import Broken, Misuse, hold
from conformance.examples import for_all
from conformance.processes import Pool
from conformance.suite import DOES_NOT_APPLY, Conformance, needs
from ftruntime.protocol.config import Ftar, JobConfig, Timeouts
from ftruntime.protocol.errors import ConfigError, ErrorClass, ErrorReport
from ftruntime.protocol.ids import MemberId
from ftruntime.seams import AllReduce, Summing

from .remote import RemoteMember
from .ring import BOUND_S, PROGRESS, STALE, Join, Outcomes, Ring, RoundFailed, Sums, total
from .stalls import Stalls

LENGTHS: Final = ((1,), (0, 3), (7, 64, 1), (1000,), (333, 2))
DELAY_S: Final = 0.2  # long enough to expose a back end that does not wait
PROMPT_S: Final = 1.0  # within which a round ends once it is given up
LONGER: Final = (1, 3, 9)  # multiples of ``timeout_s`` with which a test of failures is tried
FATAL: Final = (ErrorClass.LOCAL_FATAL, ErrorClass.JOB_FATAL)
GRADIENT: Final = 6  # the guarantee
DURABILITY: Final = 11
LONG: Final = 20_011  # elements of a bucket that a back end may treat otherwise than a short one
POLLS: Final = (0, 1, 2, 3, 5, 8, 13, 34, 89)  # calls of ``given_up`` after which a member gives up


class _DeviceEvent(threading.Event):
    """A fake device event, complete once it is set."""

    query = threading.Event.is_set
    synchronize = threading.Event.wait


def _with_short_timeout(test: Callable[[Any, Ring], None]) -> Callable[[Any, Join], None]:
    """Give ``test`` its ring from ``_try_timeouts``. With ``functools.wraps``, pytest would give it one."""

    def run(self: AllReduceConformance, join: Join) -> None:
        self._try_timeouts(join, partial(test, self))

    return run


class AllReduceConformance(Conformance):
    """Tests an all-reduce back end. Inherit from this class, and name the back end in ``sums``.

    members:    the number of members in the ring
    examples:   how many sequences of rounds are drawn
    stalls:     at how many lines of the back end a member is stalled; of more, the seed chooses so many
    device:     the device that holds the gradients
    timeout_s:  ``timeouts.chunk`` in tests that may have to wait for it
    patience_s: ``timeouts.chunk`` in all other tests, so that a busy machine fails no round
    """

    SEAMS: ClassVar = (AllReduce,)
    CAPABILITIES: ClassVar = {
        "bfloat16": "gradients of bfloat16 cannot be summed",
        "float16": "gradients of float16 cannot be summed",
        "names": "it does not say who did not come, so a plan cannot leave them out",
    }
    sums: ClassVar[str] = ""
    members: ClassVar[int] = 3
    examples: ClassVar[int] = 10
    stalls: ClassVar[int] = 300
    device: ClassVar[str] = "cpu"
    timeout_s: ClassVar[float] = 2.0
    patience_s: ClassVar[float] = 60.0

    @pytest.fixture
    def join(self) -> Join:
        """Return a function that creates the back end of one member, the way a job does."""
        if not self.sums:
            raise Misuse("set `sums` to the back end's name, as in FTHSDP_SUMS, or give a fixture 'join'")
        return partial(_as_a_job, self.sums, self.members, self.device, timeout_s=self.patience_s)

    @pytest.fixture
    def ring(self, join: Join) -> Iterator[Ring]:
        with closing(self._ring(join)) as ring:
            yield ring

    @property
    def _everyone(self) -> range:
        return range(self.members)

    def _needs_factory(self) -> None:
        if not self.sums:
            pytest.skip("only a fixture 'join' is given: set `sums` to the name by which a job loads it")

    def _needs_timeout(self, ring: Ring) -> None:
        if not _takes_timeout(ring.join):
            self._needs_factory()

    def _ring(self, join: Callable[..., AllReduce], dtype: str = "float32", timeout_s: float = 0.0) -> Ring:
        if _takes_timeout(join):
            join = partial(join, timeout_s=timeout_s or max(self.patience_s, self.timeout_s))
        return Ring(join, self.members, dtype, self.device, timeout_s)

    def _try_timeouts(self, join: Join, test: Callable[[Ring], None]) -> None:
        """Run ``test`` on a ring with a short timeout. A correct back end can time out on a busy machine, so
        a failed round is retried with longer timeouts, if ``join`` takes one. A wrong sum fails at once."""
        factors = LONGER if _takes_timeout(join) else LONGER[:1]
        for factor in factors:
            with closing(self._ring(join, timeout_s=factor * self.timeout_s)) as ring:
                try:
                    return test(ring)
                except Broken as broken:
                    if factor == factors[-1] or not isinstance(broken, RoundFailed):
                        broken.history = broken.history or tuple(ring.history())
                        raise

    # -- sums ------------------------------------------------------------------------------------

    @pytest.mark.parametrize("lengths", [*LENGTHS, (LONG,)], ids=str)
    def test_g6_a_sum_is_that_of_all_members(self, ring: Ring, lengths: tuple[int, ...]) -> None:
        ring.check(self._everyone, lengths)

    @needs("bfloat16")
    def test_g6_bfloat16(self, join: Join) -> None:
        with closing(self._ring(join, "bfloat16")) as ring:
            ring.check(self._everyone, (9, 100))
            self._same_bits(ring, torch.randn(self.members, 500, generator=self._chance()))

    @needs("float16")
    def test_g6_float16(self, join: Join) -> None:
        with closing(self._ring(join, "float16")) as ring:
            ring.check(self._everyone, (9, 100))
            self._same_bits(ring, torch.randn(self.members, 500, generator=self._chance()))

    @pytest.mark.randomised
    def test_g4_all_members_have_the_same_bits(self, ring: Ring) -> None:
        """Sum numbers of many magnitudes, which expose another order of summing or a loss of precision."""
        chance = self._chance()
        for shape in ((self.members, 500), (self.members, LONG)):
            magnitudes = 10.0 ** torch.randint(-6, 6, shape, generator=chance)
            self._same_bits(ring, torch.randn(shape, generator=chance) * magnitudes)

    def _chance(self) -> torch.Generator:
        return torch.Generator().manual_seed(self.seed)

    def _same_bits(self, ring: Ring, values: torch.Tensor) -> None:
        values = values.to(ring.dtype)
        found = ring.reduce({me: [row] for me, row in zip(ring.ids, values, strict=True)})
        first = found[ring.ids[0]]
        sums = [] if isinstance(first, ErrorReport) else first
        ring.expect(found, sums)
        exact = values.double().sum(0)
        rounding = self.members * torch.finfo(ring.dtype).eps * values.double().abs().sum(0)  # in any order
        for at in (~((sums[0] - exact).abs() <= rounding)).nonzero().flatten().tolist():
            raise Broken(f"{exact[at]:.9g} but for rounding", f"{sums[0][at]:.9g}", guarantee=GRADIENT)

    def test_g6_infinity_and_nan_reach_every_member(self, ring: Ring) -> None:
        """Inf and NaN must reach every member's sums, because a job skips a step whose sum is not finite."""
        self._spreads_infinity_and_nan(ring, 40)

    def _spreads_infinity_and_nan(self, ring: Ring, length: int) -> None:
        grads = ring.whole(self._everyone, (length,))
        grads[ring.ids[0]][0][3], grads[ring.ids[1]][0][30] = math.inf, math.nan
        found = ring.reduce(grads)
        for me, sums in found.items():
            came = sums.reason if isinstance(sums, ErrorReport) else str(sums[0][[3, 30]].tolist())
            hold(came == "[inf, nan]", "[inf, nan] in elements 3 and 30", f"{came} at {me}")

    def test_g6_a_member_without_gradients_adds_nothing(self, ring: Ring) -> None:
        ring.check(self._everyone, (100, 7))
        grads = ring.whole(self._everyone, (100, 7))
        requests, idle = ring.requests(grads), ring.ids[1]
        requests[idle] = requests[idle]._replace(grads=None)
        ring.note(f"{idle} has no gradients")
        del grads[idle]
        ring.expect(ring.finish(ring.start(requests)), total(grads))

    def test_g6_gradients_are_left_unchanged(self, ring: Ring) -> None:
        """An all-reduce must not modify its inputs, which are summed again if the round is not committed."""
        requests = ring.requests(ring.whole(self._everyone, (100, 7)))
        before = [(me, grad, grad.clone()) for me, one in requests.items() for grad in one.grads or ()]
        ring.finish(ring.start(requests))
        for me, grad, copy in before:
            hold(torch.equal(grad, copy), "gradients are only read", f"those of {me} were overwritten")

    def test_g6_a_gradient_is_not_read_before_it_is_ready(self, ring: Ring) -> None:
        """A back end must wait for each bucket, because a job starts the round while backward still runs."""
        grads = ring.whole(self._everyone, (100, 100))
        requests, late, event = ring.requests(grads), ring.ids[1], _DeviceEvent()
        events: list[_DeviceEvent | None] = [None]
        first, second = requests[late].grads or ()
        unfinished = torch.full_like(second, STALE)
        requests[late] = requests[late]._replace(grads=[first, unfinished], events=events)
        ring.note(f"bucket 1 of {late} is computed after the round has begun (Summing.events)")
        started = ring.start(requests)
        time.sleep(DELAY_S)
        if self.device == "cpu":  # on a GPU a back end may hand the event to a stream
            events.append(event)
            time.sleep(DELAY_S)
        unfinished.copy_(second).cpu()
        events[1:] = events[1:] or [None]
        event.set()
        ring.expect(ring.finish(started), total(grads))

    def test_g6_sums_are_not_written_before_their_memory_is_free(self, ring: Ring) -> None:
        """On a GPU, the last update may still read that memory until the event ``Summing.begins``."""
        self._needs_host_events()
        grads = ring.whole(self._everyone, (100, 7))
        requests, busy, event = ring.requests(grads), ring.ids[1], _DeviceEvent()
        requests[busy] = requests[busy]._replace(begins=event)
        ring.note(f"the sums of {busy} may be written only later (Summing.begins)")
        started = ring.start(requests)
        time.sleep(DELAY_S)
        is_untouched = all((buffer == STALE).all() for buffer in requests[busy].sums)
        event.set()
        found = ring.finish(started)
        hold(is_untouched, "sums are written only after Summing.begins", f"those of {busy} were before")
        ring.expect(found, total(grads))

    def test_g8_a_member_that_waits_for_news_also_watches_the_device(self, ring: Ring) -> None:
        """``Summing.news`` is set when a gradient is launched, but not when the device completes it."""
        self._needs_host_events()
        grads, over = ring.whole(self._everyone, (100, 7)), threading.Event()
        requests, late = ring.requests(grads, given_up=over.is_set), ring.ids[1]
        news, event = threading.Event(), _DeviceEvent()
        events: list[_DeviceEvent | None] = []
        requests[late] = requests[late]._replace(events=events, news=news)
        ring.note(f"{late} is given Summing.news, and its device completes bucket 1 later")
        started = ring.start(requests)
        for launched in (None, event):
            events.append(launched)
            news.set()
            time.sleep(DELAY_S)
        event.set()
        if wait(started.values(), self.patience_s).not_done:
            over.set()
            news.set()
            raise Broken("a round ends once all gradients are complete", "a member waits on")
        ring.expect(ring.finish(started), total(grads))

    def _needs_host_events(self) -> None:
        if self.device != "cpu":
            pytest.skip(f"{DOES_NOT_APPLY}a back end on a GPU may hand an event to a stream")

    def test_g6_sums_stay_as_they_are_during_later_rounds(self, ring: Ring) -> None:
        """A recovering replica holds the sums of several rounds, also in those that ``sum_buffers`` gave."""
        held: list[tuple[dict[MemberId, Summing], Sums]] = []
        for _ in range(6):
            grads = ring.whole(self._everyone, (1000, 7))
            requests = {me: ring.with_offered_sums(me, one) for me, one in ring.requests(grads).items()}
            ring.expect(ring.finish(ring.start(requests)), total(grads))
            held.append((requests, total(grads)))
        ring.note("the sums of all these rounds are read again")
        for requests, expected in held:
            ring.expect({me: ring.sums_in(one) for me, one in requests.items()}, expected)

    @pytest.mark.randomised
    def test_g6_members_come_and_go(self, ring: Ring, join: Join) -> None:
        """Check all-reduces among random subsets of the members.

        Back ends are costly to create, so Hypothesis examples share them until an example fails. From then on
        each example gets new back ends, so that the reported history has every call that led to the failure.
        """
        numbers = st.lists(st.integers(0, self.members - 1), min_size=1, unique=True)
        sound = [ring]

        def check(rounds: list[tuple[list[int], tuple[int, ...]]]) -> None:
            used = sound.pop() if sound else self._ring(join)
            with ExitStack() as stack:
                stack.callback(used.close)
                for present, lengths in rounds:
                    used.check(present, lengths)
                if used is ring:
                    stack.pop_all()
                    sound.append(ring)

        rounds = st.lists(st.tuples(numbers, st.sampled_from(LENGTHS)), min_size=1, max_size=4)
        for_all(rounds, check, self.examples, self.seed)

    def test_g11_a_round_ends_only_when_a_second_member_has_the_sums(self, ring: Ring) -> None:
        """No member may return from an all-reduce until two members have the result. Otherwise one crash
        could lose a committed step."""
        for numbers, lengths in 20 * [([0, 1], (300,))] + 10 * [(list(self._everyone), (300, 7))]:
            _hold_second_member(ring, ring.whole(numbers, lengths))

    @pytest.mark.randomised
    def test_g6_a_member_may_stall_at_each_of_its_steps(self, ring: Ring) -> None:
        """A back end that reuses a buffer or reports data too early is right as long as nobody is slow."""
        self._stalled(ring, (5000, 7), self.stalls)

    def _stalled(self, ring: Ring, lengths: Sequence[int], most: int) -> None:
        """Only Python code on the member's own thread is stalled, also where it waits for native code."""
        ring.check(self._everyone, lengths)
        ring.profile(ring.ids[0], seen := Stalls())
        ring.check(self._everyone, lengths)
        ring.profile(ring.ids[0], None)
        places = random.Random(self.seed).sample(list(seen.places), min(most, len(seen.places)))
        for number, place in enumerate(places):
            slow = ring.ids[number % self.members]
            ring.note(f"{slow} stalls in line {place[1]} of {place[0]}")
            ring.profile(slow, Stalls(place))
            _hold_second_member(ring, ring.whole(self._everyone, lengths))
            ring.profile(slow, None)

    # -- failures --------------------------------------------------------------------------------

    def test_g7_a_member_is_reached_in_its_next_life(self, ring: Ring) -> None:
        for member in ring.all.values():
            hold(isinstance(member.card, bytes) and member.card, "a card of some bytes", repr(member.card))
        ring.check(self._everyone, (100,))
        for replica in (0, 1):
            ring.restart(replica)
            ring.check(self._everyone, (100,))

    @_with_short_timeout
    def test_g8_a_member_may_be_late_by_the_patience_of_the_round(self, ring: Ring) -> None:
        """The round must wait for a member that also trains the microbatches of a missing replica."""
        self._needs_timeout(ring)
        ring.check(self._everyone, (100,))
        grads = ring.whole(self._everyone, (100,))
        requests, late = ring.requests(grads, patience_s=BOUND_S), ring.ids[1]
        events: list[None] = []
        requests[late] = requests[late]._replace(events=events)
        ring.note(f"the gradient of {late} takes longer than timeouts.chunk, but not Summing.patience_s")
        started = ring.start(requests)
        wait(started.values(), 1.2 * ring.timeout_s, FIRST_COMPLETED)
        events.append(None)
        ring.expect(ring.finish(started), total(grads))

    @_with_short_timeout
    def test_g8_a_backward_pass_may_take_longer_than_the_timeout(self, ring: Ring) -> None:
        """A round begins with its step. A member's timeouts start only once its own gradient is ready."""
        self._needs_timeout(ring)
        ring.check(self._everyone, (100,))
        grads = ring.whole(self._everyone, (100,))
        events: list[None] = []
        started = ring.start(ring.requests(grads, events=events))
        ring.note("the gradients of all members take longer than timeouts.chunk")
        wait(started.values(), 1.2 * ring.timeout_s, FIRST_COMPLETED)
        events.append(None)
        ring.expect(ring.finish(started), total(grads))

    def test_g10_a_member_gives_up_while_it_waits_for_its_own_gradient(self, ring: Ring) -> None:
        """A backward pass that is aborted never delivers its last buckets, also in a ring of one."""
        for numbers in (self._everyone, [0]):
            ring.check(numbers, (100, 7))
            over, news = threading.Event(), threading.Event()
            events: list[None] = [None]
            requests = ring.requests(ring.whole(numbers, (100, 7)), given_up=over.is_set, events=events)
            requests[ring.ids[0]] = requests[ring.ids[0]]._replace(news=news)
            ring.note("bucket 1 never comes, and the round is given up")
            started = ring.start(requests)
            time.sleep(DELAY_S)
            over.set()
            news.set()
            is_stuck = wait(started.values(), LONGER[-1] * PROMPT_S).not_done
            if is_stuck:
                events.append(None)
                news.set()
            found = ring.finish(started)
            hold(not is_stuck, "a round ends once Summing.given_up returns True", "a member waits on")
            _all_failed(found)

    @_with_short_timeout
    def test_g6_a_round_that_failed_halfway_is_retried_with_the_same_gradients(self, ring: Ring) -> None:
        """The others retry without a late member, whose last bucket then arrives in the failed round."""
        ring.check(self._everyone, (1000, 300, 7))
        grads, over, ends = ring.whole(self._everyone, (1000, 300, 7)), threading.Event(), threading.Event()
        failed, late = ring.requests(grads, given_up=over.is_set), ring.ids[1]
        its_events: list[None] = [None, None]
        ring.note(f"bucket 2 of {late} is late, and the others give the round up")
        with ExitStack() as stack:
            stack.callback(ends.set)
            lagging = ring.start({late: failed.pop(late)._replace(events=its_events, given_up=ends.is_set)})
            started = ring.start(failed)
            time.sleep(DELAY_S)
            over.set()
            _all_failed(ring.finish(started))
            _hold_not_whole(ring, failed)
            del grads[late]
            events: list[None] = [None, None]
            retry = ring.requests(grads, events=events)
            ring.note(f"they use the memory of the failed round's gradients, and bucket 2 of {late} comes")
            started = ring.start({me: one._replace(grads=failed[me].grads) for me, one in retry.items()})
            time.sleep(DELAY_S)  # so that the next round has begun
            its_events.append(None)
            time.sleep(DELAY_S)
            events.append(None)
            found = ring.finish(started)
        ring.finish(lagging)
        ring.expect(found, total(grads))
        ring.check(self._everyone, (1000, 300, 7))

    @_with_short_timeout
    def test_g11_whenever_a_member_gives_up_no_member_has_wrong_sums(self, ring: Ring) -> None:
        """Some members may finish a round that fails for others, and the job may then commit their sums."""
        for number, polls in enumerate(POLLS):
            self._resume(ring)
            grads, over = ring.whole(self._everyone, (1000, 7)), threading.Event()
            requests, quitter = ring.requests(grads, given_up=over.is_set), ring.ids[number % self.members]
            answers = itertools.chain(itertools.repeat(False, polls), itertools.repeat(True))
            requests[quitter] = requests[quitter]._replace(given_up=answers.__next__)
            ring.note(f"{quitter} gives up after {polls} calls of Summing.given_up, and then the others")
            started = ring.start(requests)
            ring.finish({quitter: started[quitter]})
            over.set()
            found, expected = ring.finish(started), total(grads)
            done: Outcomes = {me: sums for me, sums in found.items() if not isinstance(sums, ErrorReport)}
            _all_failed({me: report for me, report in found.items() if me not in done})
            ring.expect(done, expected)
            holders = _holders(ring, requests, expected)
            _hold_not_whole(ring, found.keys() - holders)
            for me in done:
                hold(len(holders) > 1, f"a second member has the sums, since {me} has returned", "none has")

    def _resume(self, ring: Ring) -> None:
        """Run a round, and a second if it fails. That may happen, because a member that has finished the
        last round cannot know that another has closed its connections."""
        grads, over = ring.whole(self._everyone, (1000, 7)), threading.Event()
        started = ring.start(ring.requests(grads, given_up=over.is_set))
        for first in wait(started.values(), BOUND_S, FIRST_COMPLETED).done:
            if isinstance(first.result(), ErrorReport):
                over.set()
        found = ring.finish(started)
        done: Outcomes = {me: sums for me, sums in found.items() if not isinstance(sums, ErrorReport)}
        ring.expect(done, total(grads))
        if len(done) < len(found):
            ring.check(self._everyone, (1000, 7))

    @_with_short_timeout
    def test_g10_a_member_may_have_died_before_the_others_meet_it(self, ring: Ring) -> None:
        """Its card then leads nowhere, which is a Failure of the round, and must not end the others."""
        ring.check(self._everyone, (100,))
        ring.restart(1)
        ring.end(1)
        dead, deadline = ring.ids[1], time.monotonic() + DELAY_S
        grads = ring.whole(self._everyone, (100,))
        _all_failed(ring.reduce(grads, [dead], lambda: time.monotonic() > deadline))
        ring.check([number for number in self._everyone if number != 1], (100,))
        ring.restart(1)
        ring.check(self._everyone, (100,))

    @_with_short_timeout
    def test_g10_a_round_that_is_given_up_ends_and_leaves_nothing(self, ring: Ring) -> None:
        """When a round is abandoned because a member failed, data in flight must not reach the next sums."""
        ring.check(self._everyone, (100,))
        deadline, asked = time.monotonic() + DELAY_S, threading.Event()

        def given_up() -> bool:
            asked.set()
            return time.monotonic() > deadline

        _all_failed(ring.reduce(ring.whole(self._everyone, (100,)), [ring.ids[1]], given_up))
        hold(asked.is_set(), "a member that waits calls Summing.given_up", "it waited for its timeout")
        ring.check([0, self.members - 1], (64,))
        ring.check(self._everyone, (50, 3))

    @_with_short_timeout
    def test_g9_nothing_is_written_after_a_round_has_failed(self, ring: Ring) -> None:
        """A late member's data must not land in a failed round's buffers, which have been reused by then."""
        ring.check([0, 1], (100,))
        requests, (early, late) = ring.requests(ring.whole([0, 1], (100,))), ring.ids[:2]
        events: list[None] = []
        deadline, over = time.monotonic() + DELAY_S, threading.Event()
        ring.note(f"{early} gives the round up, and then the gradient of {late} is ready")
        lagging = ring.start({late: requests[late]._replace(events=events, given_up=over.is_set)})
        request = requests[early]._replace(given_up=lambda: time.monotonic() > deadline)
        ring.finish(ring.start({early: request}))
        request.sums[0].fill_(STALE)
        events.append(None)
        time.sleep(DELAY_S)
        over.set()
        ring.finish(lagging)
        untouched = (request.sums[0] == STALE).all()
        hold(untouched, "sums are not written after all_reduce has raised", f"those of {early} were")
        ring.check([0, 1], (100,))

    @needs("names")
    @_with_short_timeout
    def test_g10_who_does_not_come_is_named(self, ring: Ring) -> None:
        ring.check(self._everyone, (100,))
        for report in _all_failed(ring.reduce(ring.whole(self._everyone, (100,)), absent=[ring.ids[1]])):
            if (report.error_class, report.accused) != (ErrorClass.PEER_LOST, (1,)):
                came = f"{report.error_class.name}, accusing {report.accused}"
                raise RoundFailed("PEER_LOST, accusing (1,)", came)
        ring.check(self._everyone, (100,))

    def test_g10_the_others_go_on_when_a_process_is_killed(self, join: Join, other_processes: Pool) -> None:
        """Kill the first member, on which back ends often depend, between two buckets of a round."""
        self._needs_factory()
        self._try_timeouts(join, partial(self._killed, other_processes))

    def _killed(self, other_processes: Pool, ring: Ring) -> None:
        with other_processes.some(1, [__name__]) as (process,):
            ring.restart(0, partial(RemoteMember, process, ring.join))
            victim, lost = ring.ids[0], threading.Event()
            ring.note(f"{victim} runs in another process")
            ring.check(self._everyone, (1000, 7))
            requests = ring.requests(ring.whole(self._everyone, (1000, 7)), given_up=lost.is_set)
            dying = ring.start({victim: requests.pop(victim)._replace(events=[None])})
            started = ring.start(requests)
            time.sleep(DELAY_S)
            ring.note(f"{victim} is killed")
            process.kill()
            lost.set()
            ring.finish(dying)
            _all_failed(ring.finish(started))
        ring.check(self._everyone[1:], (1000, 7))
        ring.restart(0)
        ring.check(self._everyone, (1000, 7))

    @pytest.mark.parametrize("moment", ["before its first round", "between rounds", "in a round"])
    def test_g10_the_news_of_a_silent_death_ends_the_round(
        self, join: Join, other_processes: Pool, moment: str
    ) -> None:
        """A dead host or queue pair sends no reset, so only ``Summing.given_up`` tells of it. The first
        member's process is stopped. If no other process can load the back end, it only stays away."""
        for factor in LONGER:  # a busy machine can delay a correct back end
            timeout_s = factor * max(self.timeout_s, 3 * PROMPT_S)
            with closing(self._ring(join, timeout_s=timeout_s)) as ring, ExitStack() as stack:
                silence: Callable[[], object] = bool
                if self.sums:
                    (process,) = stack.enter_context(other_processes.some(1, [__name__]))
                    stack.callback(process.kill)
                    ring.restart(0, partial(RemoteMember, process, ring.join))
                    silence = partial(process.send_signal, signal.SIGSTOP)
                try:
                    return self._died_silently(ring, moment, silence)
                except RoundFailed:
                    if factor == LONGER[-1]:
                        raise

    def _died_silently(self, ring: Ring, moment: str, silence: Callable[[], object]) -> None:
        victim, lost = ring.ids[0], threading.Event()
        if moment != "before its first round":
            ring.check(self._everyone, (1000, 7))
        requests = ring.requests(ring.whole(self._everyone, (1000, 7)), given_up=lost.is_set)
        unfinished = requests.pop(victim)._replace(events=[None])
        if moment == "in a round":
            ring.start({victim: unfinished})
            started = ring.start(requests)
            time.sleep(DELAY_S)
            silence()
        else:
            silence()
            started = ring.start(requests)
        ring.note(f"{victim} dies {moment}, and its connections stay open")
        time.sleep(DELAY_S)
        lost.set()
        if wait(started.values(), PROMPT_S).not_done:
            promised = f"a round ends within {PROMPT_S:g} s once Summing.given_up returns True"
            raise RoundFailed(promised, "a member waits on", ring.history(), PROGRESS)
        _all_failed(ring.finish(started))
        ring.check(self._everyone[1:], (1000, 7))

    def test_g12_rounds_leave_no_descriptors(self, ring: Ring) -> None:
        def rounds(count: int) -> int:
            for number in range(count):
                ring.check([0, 1 + number % (self.members - 1)], (20,))
            return int(psutil.Process().num_fds())

        before, after = rounds(4), rounds(16)
        hold(after <= before + self.members, f"about {before} open descriptors", f"{after}, 16 rounds later")

    @_with_short_timeout
    def test_g12_failed_rounds_leave_no_descriptors(self, ring: Ring) -> None:
        def fail() -> None:
            deadline = time.monotonic() + DELAY_S / 4
            grads = ring.whole(self._everyone, (20,))
            _all_failed(ring.reduce(grads, [ring.ids[1]], lambda: time.monotonic() > deadline))
            ring.check(self._everyone, (20,))

        self._hold_descriptors(fail, "failed rounds", ring.timeout_s)

    def test_g12_a_closed_back_end_leaves_no_descriptors(self, join: Join) -> None:
        def use() -> None:
            with closing(self._ring(join)) as ring:
                ring.check(self._everyone, (20,))

        self._hold_descriptors(use, "closed rings", self.timeout_s)

    def _hold_descriptors(self, act: Callable[[], None], what: str, timeout_s: float) -> None:
        """Raise Broken if each ``act`` leaves a descriptor open. A library may keep some until a timeout."""
        act()
        before, times = psutil.Process().num_fds(), 2 * self.members
        for _ in range(times):
            act()
        end = time.monotonic() + 3 * timeout_s
        while (after := psutil.Process().num_fds()) >= before + times:
            came = f"{after}, {times} {what} later"
            hold(time.monotonic() < end, f"about {before} open descriptors", came)
            time.sleep(DELAY_S)
            gc.collect()


def _hold_second_member(ring: Ring, grads: dict[MemberId, Sums]) -> None:
    """Run a round, and raise Broken unless its sums are right, and at two members when the first returns."""
    requests, expected = ring.requests(grads), total(grads)
    started = ring.start(requests)
    wait(started.values(), BOUND_S, FIRST_COMPLETED)
    holders = _holders(ring, requests, expected)
    ring.expect(ring.finish(started), expected)
    if len(holders) < 2:
        promised = "two members have the sums when the first returns"
        raise Broken(promised, f"{len(holders)} had", ring.history(), DURABILITY)


def _hold_not_whole(ring: Ring, lacking: Iterable[MemberId]) -> None:
    for me in lacking:
        says_whole = (me, ring.round) in ring.said_whole
        hold(not says_whole, "Failure.whole only with the sums of all buckets", f"{me} says so without")


def _holders(ring: Ring, requests: dict[MemberId, Summing], expected: Sums) -> set[MemberId]:
    """Return the members whose buffers now hold the sums ``expected``."""
    return {me for me, one in requests.items() if all(map(torch.equal, ring.sums_in(one), expected))}


def _takes_timeout(join: Join) -> bool:
    return "timeout_s" in inspect.signature(join).parameters


def _as_a_job(
    sums: str,
    members: int,
    device: str,
    me: MemberId,
    dtype: str,
    timeout_s: float,
    wire_dtype: Literal["same", "bfloat16"] = "same",
) -> AllReduce:
    from ftruntime.ftar.backends import chosen
    from ftruntime.ftar.library.collective import Collective

    ftar = Ftar(sums=sums, chunk_bytes=4096, slots=4, wire_dtype=wire_dtype)
    config = JobConfig(replicas=members, ranks_per_replica=1, ftar=ftar, timeouts=Timeouts(chunk=timeout_s))
    try:
        back_end = chosen(config, dtype, "127.0.0.1", device)(me)
    except ConfigError as error:
        raise Misuse(str(error)) from None
    if isinstance(back_end, Collective):  # in a job, ``Verified`` sets this
        back_end.sends_bfloat16 = wire_dtype == "bfloat16"
    return back_end


def _all_failed(found: Outcomes) -> list[ErrorReport]:
    """Check the outcomes of an all-reduce in which one member's gradient was missing. Every member in
    ``found`` must have reported a non-fatal error. Return the error reports."""
    reports = []
    for me, report in found.items():
        if not isinstance(report, ErrorReport):
            raise Broken("no sums without the gradients of all members", f"{me} has sums", guarantee=GRADIENT)
        came = f"{me} reports {report.error_class.name}"
        hold(report.error_class not in FATAL, "the failure of a peer is not fatal", came)
        reports.append(report)
    return reports
