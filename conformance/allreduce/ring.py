"""Runs a ring of all-reduce back ends for tests. As in a job, one thread makes all calls to a member."""

import queue
import sys
import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from functools import partial
from types import FrameType
from typing import Any, Final, TypeAlias

import torch

from conformance.broken import Broken, cut
from ftruntime.protocol.errors import ErrorReport
from ftruntime.protocol.ids import MemberId
from ftruntime.seams import AllReduce, Failure, OffersSumBuffers, Summing

Join: TypeAlias = Callable[[MemberId, str], AllReduce]
Sums: TypeAlias = list[torch.Tensor]
Outcomes: TypeAlias = dict[MemberId, Sums | ErrorReport]
UNIT: Final = 16  # buckets are padded to this many bytes
BOUND_S: Final = 100.0
STALE: Final = 0x5A  # fills buffers, to imitate stale content
SHOWN: Final = 12  # rounds in a history
PROGRESS: Final = 8  # the guarantee


class RoundFailed(Broken):
    """Raised when a round that should succeed fails, or when the report of a failure is not the expected one.
    A timeout that is too short can cause either."""


class _Caller:
    """Runs calls in order on a daemon thread. Unlike with an executor, the process can exit if a call
    hangs."""

    def __init__(self, name: str) -> None:
        self._calls: queue.SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None] = queue.SimpleQueue()
        threading.Thread(target=self._run, name=name, daemon=True).start()

    def submit(self, call: Callable[[], Any]) -> Future[Any]:
        future: Future[Any] = Future()
        self._calls.put((call, future))
        return future

    def close(self) -> None:
        self._calls.put(None)

    def _run(self) -> None:
        for call, future in iter(self._calls.get, None):
            try:
                future.set_result(call())
            except BaseException as error:  # pytest's skip is no Exception
                future.set_exception(error)
        sys.setprofile(None)  # a thread that ends with one breaks the tracing of instructions in all others


class Ring:
    """Holds ``members`` connected all-reduce back ends, each created by ``join(member, dtype)``, and runs
    rounds on them. Gradients are on ``device``. ``ids`` has the latest incarnation of each replica."""

    def __init__(
        self, join: Join, members: int, dtype: str, device: str = "cpu", timeout_s: float = 0.0
    ) -> None:
        self.timeout_s = timeout_s  # of the back ends, in a test that waits for it
        self.dtype, self._device = getattr(torch, dtype), device
        self.join, self._dtype_name = join, dtype
        self.ids = tuple(MemberId(replica, 1) for replica in range(members))
        self.round = 0
        self.all: dict[MemberId, AllReduce] = {}
        self._callers: dict[MemberId, _Caller] = {}
        self._devices: dict[MemberId, torch.device] = {}
        self._cards: dict[MemberId, bytes] = {}
        self._met: dict[MemberId, set[MemberId]] = {}
        self._history: list[str] = []
        self.said_whole: set[tuple[MemberId, int]] = set()  # (member, round) of each ``Failure.whole``
        try:
            for me in self.ids:
                self._add(me, join)
            for me in self.ids:
                self._callers[me].submit(partial(self._meet, me, self.ids)).result()
        except BaseException:
            self.close()
            raise

    def _add(self, me: MemberId, join: Join) -> None:
        caller = self._callers[me] = _Caller(f"member {me}")
        self.all[me] = caller.submit(lambda: join(me, self._dtype_name)).result()
        # "cuda" is the current GPU of the member's thread, which ``join`` may have chosen.
        self._devices[me] = caller.submit(lambda: torch.empty(0, device=self._device).device).result()
        self._cards[me], self._met[me] = caller.submit(lambda: self.all[me].card).result(), set()

    def _remove(self, me: MemberId) -> None:
        caller = self._callers.pop(me)
        closed = caller.submit(lambda: self.all.pop(me).close() if me in self.all else None)
        caller.close()
        closed.result(BOUND_S)

    def restart(self, replica: int, join: Join | None = None) -> None:
        """Close the back end of ``replica``, and create a new one for the replica's next incarnation."""
        old = self.ids[replica]
        new = MemberId(replica, old.incarnation + 1)
        self.note(f"{old} ends and returns as {new}")
        if old in self._callers:
            self._remove(old)
        self._add(new, join or self.join)
        self.ids = tuple(new if me == old else me for me in self.ids)

    def end(self, replica: int) -> None:
        """Close the back end of ``replica``. The others still get its card."""
        self.note(f"{self.ids[replica]} ends")
        self._remove(self.ids[replica])

    def with_offered_sums(self, me: MemberId, request: Summing) -> Summing:
        """Return ``request`` with the buffers that the back end of ``me`` offers for its sums, if any."""
        back_end = self.all[me]
        if not isinstance(back_end, OffersSumBuffers):
            return request
        offered = self._callers[me].submit(partial(back_end.sum_buffers, request.sizes)).result(BOUND_S)
        return request._replace(sums=offered or request.sums)

    def profile(self, me: MemberId, function: Callable[[FrameType, str, Any], object] | None) -> None:
        """Set the profile function of the thread that makes the calls to ``me``."""
        self._callers[me].submit(partial(sys.setprofile, function)).result(BOUND_S)

    def requests(self, grads: dict[MemberId, Sums], **more: Any) -> dict[MemberId, Summing]:
        """Build the next all-reduce request for each member in ``grads``. ``more`` sets further fields."""
        self.round += 1
        lengths = [len(grad) for grad in next(iter(grads.values()))]
        self.note(f"round {self.round}: {', '.join(map(str, grads))} sum buckets of {lengths} elements")
        found = {}
        for me, own in grads.items():
            blocks = [padded(grad).to(self._devices[me]) for grad in own]
            sums = [torch.full_like(block, STALE) for block in blocks]
            found[me] = Summing(self.round, tuple(grads), tuple(g.nbytes for g in own), blocks, sums, **more)
        return found

    def start(self, requests: dict[MemberId, Summing]) -> dict[MemberId, Future[Any]]:
        """Start each member's all-reduce on that member's thread, and return the futures."""
        return {me: self._callers[me].submit(partial(self._sum, me, one)) for me, one in requests.items()}

    def finish(self, started: dict[MemberId, Future[Any]]) -> Outcomes:
        """Wait for the started round, and return each member's sums or its report of a failure."""
        try:
            return {me: future.result(BOUND_S) for me, future in started.items()}
        except TimeoutError:
            raise Broken(f"a round ends within {BOUND_S:g} s", "it hangs", guarantee=PROGRESS) from None

    def reduce(
        self,
        grads: dict[MemberId, Sums],
        absent: Iterable[MemberId] = (),
        given_up: Callable[[], bool] = lambda: False,
    ) -> Outcomes:
        """Run the next round with the members in ``grads``. Those in ``absent`` never start it."""
        requests = self.requests(grads, given_up=given_up)
        for me in absent:
            self.note(f"{me} does not come")
            del requests[me]
        return self.finish(self.start(requests))

    def _meet(self, me: MemberId, members: tuple[MemberId, ...]) -> None:
        """Connect the ring member ``me`` to those ``members`` that it is not yet connected to. As in a job, a
        failure resets all connections."""
        for peer in sorted(set(members) - {me} - self._met[me]):
            self.all[me].meet(peer, self._cards[peer])
        self._met[me] = set(members)

    def _sum(self, me: MemberId, request: Summing) -> Sums | ErrorReport:
        back_end = self.all[me]
        try:
            self._meet(me, request.members)
            back_end.all_reduce(request)
        except Failure as failure:
            self._met[me] = set()
            if failure.whole:
                self.said_whole.add((me, request.round))
            return failure.report
        except Exception as error:
            if isinstance(error, AttributeError) and error.obj is back_end:
                raise
            came = f"{me} raised {type(error).__name__}: {cut(str(error))}"
            raise Broken("sums or a Failure; any other exception ends the rank", came) from error
        return self.sums_in(request)

    def sums_in(self, request: Summing) -> Sums:
        """A copy of what the sum buffers of ``request`` hold now."""
        buffers = zip(request.sums, request.sizes, strict=True)
        return [block[:size].cpu().clone().view(self.dtype) for block, size in buffers]

    def whole(self, numbers: Sequence[int], lengths: Sequence[int]) -> dict[MemberId, Sums]:
        """Return random gradients for the replicas in ``numbers``. They differ by member, bucket and round,
        and are small integers, so that every order of summing gives the same bits."""
        chance = torch.Generator().manual_seed(self.round)
        return {
            self.ids[number]: [torch.randint(1, 16, (n,), generator=chance).to(self.dtype) for n in lengths]
            for number in numbers
        }

    def expect(self, found: Outcomes, expected: Sums) -> None:
        """Raise Broken unless every member's all-reduce result is bitwise equal to ``expected``."""
        for me, sums in found.items():
            if isinstance(sums, ErrorReport):
                came = f"{me} failed: {cut(sums.reason)}"
                raise RoundFailed(
                    "a round to which all members come ends well", came, self.history(), PROGRESS
                )
            for bucket, (one, other) in enumerate(zip(sums, expected, strict=True)):
                if len(wrong := (one.view(torch.uint8) != other.view(torch.uint8)).nonzero()):
                    at = int(wrong[0]) // one.element_size()
                    promised = f"{other[at].item()} in element {at} of bucket {bucket}"
                    raise Broken(promised, f"{one[at].item()} at {me}", self.history())

    def check(self, numbers: Sequence[int], lengths: Sequence[int]) -> None:
        """Run a round of the replicas ``numbers`` on buckets of ``lengths`` elements, and check the sums."""
        grads = self.whole(numbers, lengths)
        self.expect(self.reduce(grads), total(grads))

    def note(self, line: str) -> None:
        """Add a line to the history of events that is shown if the test fails."""
        self._history.append(line)

    def history(self) -> list[str]:
        """The latest events, for a failure message."""
        earlier = len(self._history) - SHOWN
        return [*([f"{earlier} events before these"] if earlier > 0 else []), *self._history[-SHOWN:]]

    def close(self) -> None:
        for me in list(self._callers):
            self._remove(me)


def padded(grad: torch.Tensor) -> torch.Tensor:
    """Return the bytes of ``grad``, padded with zeros to a multiple of ``UNIT``."""
    block = torch.zeros(-(-grad.nbytes // UNIT) * UNIT, dtype=torch.uint8)
    block[: grad.nbytes] = grad.view(torch.uint8)
    return block


def total(grads: dict[MemberId, Sums]) -> Sums:
    """The sum over all members, bucket by bucket."""
    return [torch.stack(bucket).sum(0, dtype=bucket[0].dtype) for bucket in zip(*grads.values(), strict=True)]
