"""A fault-tolerant all-reduce on NCCL or gloo, with the interface of ``Communicator`` (ftar/README.md).

A collective cannot identify a member that stalls, and a process group has fixed members. So each round begins
with a rendezvous, which identifies absent members and costs a few round trips. The group is aborted and
rebuilt whenever a round fails at any member or the members change.

A round succeeds only when every member has confirmed its sums in the store (!). An aborted kernel of NCCL
skips its copies but advances its counters, so it can complete the collectives of the others with wrong sums.
It could complete a barrier in the same way. Since all have the result, no crash loses a committed step.
"""

import os
import threading
import time
from collections.abc import Callable, Iterable
from datetime import timedelta
from functools import partial
from typing import Any, Final, Protocol, TypeAlias

import torch
import torch.distributed as dist

from ftruntime.ftar.device.cuda_driver import await_driver, ignore_graph_captures
from ftruntime.ftar.device.flags import EXACT_BYTES
from ftruntime.ftar.device.stream import synchronize_stream, thread_setup
from ftruntime.ftar.waiting import Failure, as_they_come, check_given_up, failure, one_line, rest
from ftruntime.protocol.errors import ConfigError, ErrorClass
from ftruntime.protocol.ids import MemberId, Round
from ftruntime.seams import Summing

from ._bfloat16 import front_half, round_into, widen
from ._blocking_calls import Abandoned, BlockingCalls
from ._early_buckets import EarlyBuckets
from ._revoke import revoke
from ._watchdog import Watchdog, Works, may_await_body
from .rendezvous import GROUPS, Rendezvous

Group: TypeAlias = Any  # a process group of torch
_c10d: Any = dist  # which groups it has depends on the build of torch
DTYPES: Final = {"float32": torch.float32, "bfloat16": torch.bfloat16, "float16": torch.float16}
CONNECT_FACTOR: Final = 3  # making a communicator may take this many timeouts; a rank ends after four
# A late member gets this share of ``patience`` on top. FTAR gives it a whole one, but a hang must cost no
# more than there, and a new communicator takes seconds.
EXTRA_SHARE: Final = 0.75
CONNECT_VARIABLE: Final = "TORCH_NCCL_NONBLOCKING_TIMEOUT"


class Library(Protocol):
    """A collective library whose groups can be made by any set of members, and ended at any time.

    aborts:  whether ``end`` stops a group from writing to its tensors. If not, it sums copies in host memory
    """

    aborts: bool

    def group(self, store: dist.Store, rank: int, size: int, seconds: float) -> Group:
        """Create a group whose members meet in ``store``. Its collectives time out after ``seconds``."""

    def set_timeout(self, group: Group, seconds: float) -> None:
        """Make the group's later collectives time out after ``seconds``."""

    def end(self, group: Group, busy: bool) -> None:
        """End the group without blocking for long. ``busy`` says that a collective is still running."""


class Nccl:
    """Creates abortable NCCL process groups, with one GPU for each member, whose errors kill no process.

    The groups run without torch's watchdog thread (!), and ``Watchdog`` enforces the timeout instead. On a
    timeout or an error, torch's would sleep for a minute and then set a process-wide flag, which makes
    the monitor of the replica's own process group abort the process.
    """

    aborts = True

    def __init__(self) -> None:
        ignore_graph_captures()  # on the thread that will query events and collectives
        self._without_watchdog = _TemporaryVariable("TORCH_NCCL_BLOCKING_WAIT", "1")
        # With a dump, an abort would set the same flag as the watchdog.
        self._without_dump = _TemporaryVariable("TORCH_NCCL_EXTRA_DUMP_ON_EXEC", "0")

    def group(self, store: dist.Store, rank: int, size: int, seconds: float) -> Group:
        """Create a group, and connect it on the current GPU."""
        torch.cuda.empty_cache()  # it may have grown into the last group's memory, and NCCL cannot use it
        options = _c10d.ProcessGroupNCCL.Options()
        options.config.blocking = False  # or a communicator that is being made could not be aborted
        # torch reads this once. Without it, it waits half an hour for a member that never connects.
        os.environ.setdefault(CONNECT_VARIABLE, str(max(1, int(CONNECT_FACTOR * seconds))))
        options._timeout = timedelta(seconds=_with_time_to_connect(seconds))
        device = torch.device("cuda", torch.cuda.current_device())
        # The implementation of torch 2.16 would otherwise connect on the GPU whose number is ``rank`` (!).
        bound = {"device_id": device} if _has_new_nccl_group() else {}
        with self._without_watchdog:
            group = _c10d.ProcessGroupNCCL(store, rank, size, options, **bound)
        # The members have just met. By the first collective, one of them may be a whole step behind.
        try:
            group.eager_connect_single_device(device)
        except RuntimeError:
            self.end(group, busy=False)  # or each attempt would keep its memory
            raise
        return group

    def set_timeout(self, group: Group, seconds: float) -> None:
        _set_timeout(group, _with_time_to_connect(seconds))

    def end(self, group: Group, busy: bool) -> None:
        with self._without_dump:
            group.abort()


def _has_new_nccl_group() -> bool:
    """Whether torch's ``ProcessGroupNCCL`` is the implementation of torch 2.16."""
    return getattr(_c10d.ProcessGroupNCCL, "__name__", "") == "ProcessGroupNCCL2"


def _with_time_to_connect(seconds: float) -> float:
    """Return the timeout for a NCCL group. The new one also applies it to connecting, in any all-reduce."""
    if not _has_new_nccl_group():
        return seconds
    return max(seconds, float(os.environ[CONNECT_VARIABLE]))


class Gloo:
    """Creates gloo groups, which sum in host memory.

    Gloo cannot abort, so a running collective occupies its group until it times out. A busy group is kept
    until then, because destroying it earlier would block.
    """

    aborts = False

    def __init__(self) -> None:
        self._abandoned: list[tuple[float, Group]] = []

    def group(self, store: dist.Store, rank: int, size: int, seconds: float) -> Group:
        self._seconds = seconds
        return _c10d.ProcessGroupGloo(store, rank, size, timedelta(seconds=seconds))

    def set_timeout(self, group: Group, seconds: float) -> None:
        self._seconds = seconds
        _set_timeout(group, seconds)

    def end(self, group: Group, busy: bool) -> None:
        now = time.monotonic()
        self._abandoned = [(until, kept) for until, kept in self._abandoned if until > now]
        if busy:
            self._abandoned.append((now + 2 * self._seconds, group))


class Collective:
    """Sums gradients with the ranks of the same position in other replicas, using ``library``.

    host:      address at which other members find this one
    device:    where the sums are; if it is given, each of them is looked up only once its bucket is ready
    patience:  seconds to wait for a member to arrive, and for a collective to end
    overlaps:  whether a bucket is summed while later ones are computed. Two NCCL communicators on one GPU can
               deadlock unless all ranks launch their kernels in the same order, and two threads cannot
               guarantee that order (!)
    step_s:    how much longer a member that sends zeros waits, since the others first compute their gradients

    With ``sends_bfloat16``, it sums all but small float32 buckets in that type. All members of a round must
    have set it alike. Only one thread may call it.
    """

    notices = False

    def __init__(
        self,
        me: MemberId,
        library: Library,
        dtype: str = "float32",
        *,
        host: str,
        device: str | None = None,
        patience: float = 30.0,
        overlaps: bool = True,
        step_s: float = 0.0,
    ) -> None:
        if dtype not in DTYPES:
            raise ConfigError(f"gradients of {dtype} cannot be summed; choose one of {', '.join(DTYPES)}")
        self.me = me
        self._library = library
        self._dtype = DTYPES[dtype]
        self._device = None if device is None else torch.device(device)
        self.sends_bfloat16 = False
        self._patience = patience
        self._overlaps = overlaps
        self._step_s = step_s
        self._rendezvous = Rendezvous(me, host)
        self._calls = BlockingCalls()
        self._group: Group = None
        self._timeout_s = patience  # the timeout of the group's collectives
        self._busy = False
        self._lengths: set[int] = set()  # in bytes, of the tensors that the group has summed
        self._targets: list[torch.Tensor] = []  # where the present round is summed
        self._early = 0  # how many buckets the latest backward pass has given, of those that gave any
        self._made: Round = 0  # the round in which the group was made
        self._met: tuple[Round, tuple[MemberId, ...]] = (0, (me,))
        self.made = 0  # the number of groups created so far

    @property
    def card(self) -> bytes:
        """The connection details that another member passes to its ``meet``."""
        return self._rendezvous.card

    def meet(self, peer: MemberId, card: bytes) -> None:
        """Record how to reach ``peer``."""
        self._rendezvous.know(peer, card)

    def all_reduce(self, wanted: Summing) -> None:
        """All-reduce one round's gradients (see ``AllReduce``). Return when all members have the result, or
        raise Failure. The current stream must wait for the device events in ``wanted``."""
        assert wanted.round > self._met[0], f"round {wanted.round} after round {self._met[0]}"
        alone = len(wanted.members) == 1
        whole = False
        device = self._device or wanted.sums[0].device
        try:
            if not alone:
                timeout_s = self._patience + wanted.patience_s
                self._join(wanted, device, timeout_s)
                timeout_s += self._step_s if wanted.grads is None else 0.0
                if timeout_s != self._timeout_s:
                    self._library.set_timeout(self._group, timeout_s)
                    self._timeout_s = timeout_s
                self._sum_buckets(wanted, device)
            else:
                for bucket in self._buckets(wanted):
                    self._addend(wanted, bucket, alone=True)
            for target, total in zip(self._targets, wanted.sums, strict=True):
                if target.data_ptr() != total.data_ptr():
                    total[: len(target)].copy_(target)
                if len(target) < len(total):
                    widen(total)
            synchronize_stream(device)
            whole = True
            if not alone:
                self._rendezvous.confirm(wanted, self._timeout_s)
        except Failure as error:
            error.whole = whole
            self._end_group()
            synchronize_stream(device)  # or pending copies would write to memory that has been reused (!)
            raise
        finally:
            self._targets = []  # their memory may be used again

    def _sum_buckets(self, wanted: Summing, device: torch.device) -> None:
        """Sum all buckets with the others. If that times out, the Failure accuses members that are late."""
        works = Works()
        try:
            if self._library.aborts:
                watchdog = Watchdog(
                    wanted,
                    works,
                    self._rendezvous,
                    device=device,
                    limit_s=self._timeout_s,
                    extra_s=EXTRA_SHARE * self._patience,
                    abort=self._abort,
                )
                with watchdog:
                    self._run(wanted._replace(given_up=watchdog.given_up), works)
            else:  # its collectives wait on the host, and time out by themselves
                self._run(wanted, works)
        except Failure as error:
            # A dead member fails the round at once, and a healthy one may well be computing then.
            has_waited = time.monotonic() - works.moved_s > self._timeout_s / 2
            is_unexplained = error.report.error_class is ErrorClass.PEER_LOST and not error.report.accused
            may_accuse = has_waited and is_unexplained and not wanted.given_up()
            if may_accuse and not may_await_body(wanted, works, self._rendezvous):
                self._rendezvous.accuse_late(wanted, works.finished)
            raise
        self._busy = False

    def _run(self, wanted: Summing, works: Works) -> None:
        """Start a collective for each bucket, and wait for all of them."""
        runs_beside_script = self._library.aborts and self._overlaps
        early_buckets = EarlyBuckets(wanted, self._rendezvous, self._early or len(wanted.sums))
        for bucket in self._buckets(wanted):
            values = self._addend(wanted, bucket, alone=False)
            connects = self._may_connect(values)
            is_in_body = runs_beside_script and wanted.ready < len(wanted.sums)
            works.is_patient |= is_in_body or connects
            may_be_held = False
            if runs_beside_script:
                early_buckets.wait_for(bucket)
                # Checking off here also spares the GPU from idling for that after the last one.
                may_be_held = self._check_off(works, wanted.given_up) and is_in_body
            check_given_up(wanted.given_up)  # the watchdog may have aborted the group
            works.start(partial(self._sum, values, wanted.given_up, may_be_held), connects)
        self._early = wanted.early() or self._early
        self._rendezvous.say(wanted, "submitted")
        idle, finished = 0, works.finished
        while self._check_off(works, wanted.given_up):
            idle, finished = rest(idle if finished == works.finished else 0), works.finished

    def _buckets(self, wanted: Summing) -> Iterable[int]:
        """Return the buckets: with ``overlaps`` each as soon as it is ready, or else once all are."""
        return as_they_come(wanted) if self._overlaps else list(as_they_come(wanted))

    def _check_off(self, works: Works, given_up: Callable[[], bool]) -> bool:
        """Return whether one of ``works`` still runs. Raises Failure if one has failed, or is given up."""
        if self._library.aborts:
            await_driver()
        if is_running := works.check_off():
            check_given_up(given_up)
        return is_running

    def _addend(self, wanted: Summing, bucket: int, alone: bool) -> torch.Tensor:
        """Return this member's values of ``bucket``, in the type and the memory in which they are summed.
        That memory is added to ``_targets``."""
        total = wanted.sums[bucket]
        may_round = self.sends_bfloat16 and self._dtype == torch.float32 and not alone
        is_rounded = may_round and wanted.sizes[bucket] > EXACT_BYTES
        sent, dtype = (front_half(total), torch.bfloat16) if is_rounded else (total, self._dtype)
        # A collective that outlives its round must not write to the sums of a later one (!).
        target = sent if alone or self._library.aborts else torch.empty_like(sent, device="cpu")
        self._targets.append(target)
        if wanted.grads is None:
            return target.view(dtype).fill_(-0.0)
        if is_rounded:
            round_into(total, wanted.grads[bucket])
        return target.copy_(sent if is_rounded else wanted.grads[bucket]).view(dtype)

    def _join(self, wanted: Summing, device: torch.device, timeout_s: float) -> None:
        """Keep or create a group of exactly the members of ``wanted``."""
        round = wanted.round
        members = wanted.members
        if members != self._met[1]:
            self._end_group()
        kept = self._rendezvous.come(wanted, self._made, timeout_s)
        self._met = (round, members)
        if kept:
            return
        self._end_group()
        self._group = self._connect(round, members, device, wanted.given_up)
        self._made = round
        self._timeout_s = self._patience
        self.made += 1

    def _connect(
        self, round: Round, members: tuple[MemberId, ...], device: torch.device, given_up: Callable[[], bool]
    ) -> Group:
        """Create the group of a round. While it connects, torch holds the lock that an abort needs."""
        store = dist.PrefixStore(f"{GROUPS}{round}", self._rendezvous.store(members[0], given_up))
        set_up = thread_setup(device)

        def connect() -> Group:
            set_up()
            return self._library.group(store, members.index(self.me), len(members), self._patience)

        def release(group: Group) -> None:
            if self._library.aborts:
                self._library.end(group, False)

        try:
            return self._calls.run(connect, given_up, release)
        except Abandoned:
            self._rendezvous.forget(members[0])
            raise
        except RuntimeError as error:
            self._rendezvous.forget(members[0])  # a late reply may still arrive on this connection
            raise failure(ErrorClass.PEER_LOST, f"no group of {len(members)}: {one_line(error)}") from None

    def _sum(self, tensor: torch.Tensor, given_up: Callable[[], bool], may_be_held: bool = False) -> Any:
        """Start an asynchronous all-reduce of ``tensor``, and return its work handle.

        NCCL chooses an algorithm by the size, and connects each at its first use. torch waits for that in
        this call, but holds no lock. So the abort keeps an abandoned call from writing ``tensor`` (!).

        The call ``may_be_held`` by a script that waits for an earlier collective, until the group is aborted.
        torch before 2.16 may then poll the aborted communicator until its timeout, so that call too can be
        abandoned.
        """
        self._busy = True
        group = self._group
        may_outlast = self._may_connect(tensor) or (may_be_held and not self._must_revoke)
        self._lengths.add(tensor.nbytes)
        set_up = thread_setup(tensor.device)
        has_returned = threading.Event()

        def start() -> Any:
            try:
                set_up()
                return group.allreduce([tensor])
            finally:
                has_returned.set()

        try:
            return self._calls.run(start, given_up) if may_outlast else group.allreduce([tensor])
        except Abandoned:
            if self._must_revoke:
                revoke(group)
                has_returned.wait()  # at most the group's timeout; the abort frees what the call polls
            raise
        except RuntimeError as error:
            raise failure(ErrorClass.PEER_LOST, f"all-reduce: {one_line(error)}") from None

    def _may_connect(self, tensor: torch.Tensor) -> bool:
        return self._library.aborts and tensor.nbytes not in self._lengths

    @property
    def _must_revoke(self) -> bool:
        """Whether an abort would free what a call on another thread still uses."""
        return isinstance(self._library, Nccl) and _has_new_nccl_group()

    def _abort(self) -> None:
        """End the group's kernels from the watchdog's thread. ``_end_group`` follows."""
        if self._must_revoke:
            revoke(self._group)
        else:
            self._library.end(self._group, True)

    def _end_group(self) -> None:
        if self._group is not None:
            self._library.end(self._group, self._busy)
        self._group = None
        self._lengths.clear()
        self._made = 0
        self._busy = False

    def close(self) -> None:
        """Release all resources."""
        self._end_group()
        self._rendezvous.close()
        self._calls.close()


def _set_timeout(group: Group, seconds: float) -> None:
    setter = getattr(group, "set_timeout", None) or group._set_default_timeout  # its name before torch 2.14
    setter(timedelta(seconds=seconds))


class _TemporaryVariable:
    """Sets an environment variable only inside ``with`` blocks, so that other process groups do not read it
    (!). The block of an abandoned call may overlap with later ones."""

    def __init__(self, name: str, value: str) -> None:
        self._name = name
        self._value = value
        self._lock = threading.Lock()
        self._users = 0
        self._before: str | None = None

    def __enter__(self) -> None:
        with self._lock:
            if not self._users:
                self._before = os.environ.get(self._name)
                os.environ[self._name] = self._value
            self._users += 1

    def __exit__(self, *error: object) -> None:
        with self._lock:
            self._users -= 1
            if self._users:
                return
            if self._before is None:
                os.environ.pop(self._name, None)
            else:
                os.environ[self._name] = self._before
