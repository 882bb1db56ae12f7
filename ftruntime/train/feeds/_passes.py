"""Makes one pass over a loader in each epoch, and brings a new loader to a later epoch after a restart.

A plain loop uses one loader for all epochs, and many count their passes or shuffle themselves on the way. So
a loader that a pass has changed is used again. Any other is built anew, and can thus begin at any epoch.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import count
from typing import Any, Final

import torch
from torch.utils.data import DataLoader

from ftruntime.observe import inform, say

from ._generators import ALIKE, Generators, Seeding, SharedGenerators
from ._pass_state import PassState, persistent_loader
from ._worker_draws import with_worker_draws
from .bookmarks import NO_PAST, Past
from .content import fingerprint, quick_fingerprint, seeded, unpickled
from .loader_state import resumable, state_of
from .shards import set_epoch, with_dataset
from .workers import tie_workers

END: Final = object()
_MIN_BRIEF_PASSES: Final = 4  # fewer first batches could be the same by chance


@dataclass(eq=False)
class Passes:
    """Reads the epochs of the loaders that ``make()`` builds. ``past`` is that of the first epoch to be read.

    Without ``carries``, each epoch has a new loader, as in a job that began with release 0.5 or earlier.
    Without ``seeding``, all shards draw the same numbers, as in one that began with 0.6 or earlier.
    Unless ``stored``, no bookmark keeps ``past``, so batches get the quick hash.
    """

    name: str
    make: Callable[[], Any]
    carries: bool
    seeding: Seeding | None
    stored: bool
    _past: Past = NO_PAST

    def __post_init__(self) -> None:
        self._hash = fingerprint if self.stored else quick_fingerprint
        self.generators = SharedGenerators(ALIKE) if self.seeding is None else Generators(self.seeding)
        self._loader: Any = None
        self._iterator: Iterator[Any] | None = None
        self._has_changed = self._past.passes > 0
        self.is_resumed = False  # whether the epoch has begun at a state
        self._is_loading = False  # until the first batch after ``load_state_dict``
        self._resumed_at: set[str | bytes] = set()  # the hash of that batch, and the dataset's state after it
        self._resumed_offset = self._resumed_length = 0

    @property
    def is_open(self) -> bool:
        return self._iterator is not None

    @property
    def past(self) -> Past:
        """The earlier passes on which the current epoch depends."""
        if self._loader is None or not self._past.passes:
            return self._past
        if self._has_changed or self._watch.workers_may_have_changed():
            return self._past
        return Past(first=self._past.first)

    @property
    def has_shared_counter(self) -> bool:
        return self.carries and self._loader is not None and self._watch.has_shared_counter

    def state(self) -> bytes:
        return state_of(self._loader)

    def recall(self, epoch: int) -> Iterator[None]:
        """Let a new loader make the passes before ``epoch``, and yield after each batch.

        Most loaders change when a pass begins, so passes of one batch are tried first. They suffice if each
        begins as it did in the training.
        """
        wanted = self._past
        if self._loader is not None or not wanted.passes:
            return
        for is_brief in [True, False] if wanted.firsts and wanted.passes >= _MIN_BRIEF_PASSES else [False]:
            if not is_brief and wanted.firsts:
                inform(
                    f"{self.name} changes as it is read, so its earlier epochs are read again: to save "
                    "that time, give the dataset a set_epoch(), or a state_dict() that includes its epoch"
                )
            self._loader, self._past = None, Past()
            for earlier in range(epoch - wanted.passes, epoch):
                self.begin(earlier)
                for offset in range(1) if is_brief else count():
                    if self.read(offset) is END:
                        break
                    yield
                self.end()
            if self._past.firsts == wanted.firsts:
                return

    def begin(self, epoch: int, state: bytes = b"") -> None:
        """Open ``epoch`` at its start, or where the loader's pickled ``state`` was taken."""
        self._epoch, self.is_resumed = epoch, bool(state)
        is_new = self._loader is None
        if is_new:
            with self.generators.making():
                self._loader = self.make()
            tie_workers(self._loader)
        with self.generators.beginning(epoch):
            set_epoch(self._loader, epoch)
            if is_new and self.carries:
                self._loader = resumable(self._with_worker_seeds(self._loader, epoch))
                if self.seeding is not None:
                    self._loader = with_worker_draws(self._loader)
                self._watch = PassState(self._loader, self.seeding)
            elif is_new:
                self._loader = resumable(self._loader)
            if self.carries:
                self._watch.begin(epoch)
            if state:
                self._loader.load_state_dict(unpickled(state))
                self._is_loading = self.carries
            self._iterator = iter(self._loader)

    def _with_worker_seeds(self, loader: Any, epoch: int) -> Any:
        """Persistent workers keep the seed of the first epoch, also if a restart makes them in another."""
        persistent = persistent_loader(loader)
        if self.seeding is None or persistent is None:
            return _with_later_seeds(loader, epoch)
        if persistent is loader:  # ``make`` may return the same one again
            persistent = loader = with_dataset(loader, loader.dataset)
        persistent.generator = persistent.generator or self.generators.first_of_torch()
        return loader

    def read(self, offset: int) -> Any:
        """Return the next batch, which is number ``offset`` of its epoch, or ``END``."""
        assert self._iterator is not None
        with self.generators.reading(self._epoch, offset):
            content = next(self._iterator, END)
        if self._is_loading:
            self._is_loading = False
            self._resumed_at, self._resumed_offset = self._position(content) - {self._past.first}, offset
        elif not offset and self._past.passes and not self._has_begun_again(content):
            for _ in self.recall(self._epoch):
                pass
            self.begin(self._epoch)
            return self.read(0)
        elif not offset and self.carries:
            self._past = self._past._replace(first=self._hash(content))
        elif content is END:
            self._check_length(offset)
        return content

    def end(self) -> None:
        """Close the epoch, and keep the loader if the next one may depend on it."""
        self._iterator = None
        self._has_changed = self.carries and (self._has_changed or self._watch.has_changed())
        if self._has_changed or (self.carries and self._watch.has_workers):
            passes, firsts, first = self._past
            self._past = Past(passes + 1, fingerprint([firsts, first]))
        else:
            self._forget()

    def _forget(self) -> None:
        self._loader, self._past = None, Past()
        self._has_changed = False
        self._resumed_at, self._resumed_length = set(), 0

    def _position(self, content: Any) -> set[str | bytes]:
        has_workers = getattr(self._loader, "num_workers", 0)
        state = b"" if has_workers else state_of(getattr(self._loader, "dataset", self._loader))
        return {self._hash(content), state} if state else {self._hash(content)}

    def _has_begun_again(self, first: Any) -> bool:
        """Return whether a used loader has begun a whole pass with the batch ``first``, or else drop it.

        Some loaders can be read only once, and some begin every pass at the state that they have loaded.
        """
        resumed_at, self._resumed_at = self._resumed_at, set()
        if first is END:
            self._forget()
        elif resumed_at and resumed_at & self._position(first):
            more = (next(iter(self._loader), END) for _ in range(_MIN_BRIEF_PASSES))
            with seeded():
                if all(resumed_at & self._position(content) for content in more):
                    self._forget()
            self._loader = None  # even if it was chance, since these passes have changed it
        return self._loader is not None

    def _check_length(self, length: int) -> None:
        if length == self._resumed_length:
            say(
                f"epoch {self._epoch} of {self.name} has only {length} batches, as many as were left when "
                "it resumed: let the state from load_state_dict apply to one pass only"
            )
        self._resumed_length = length - self._resumed_offset if self._resumed_offset else 0
        self._resumed_offset = 0


def _with_later_seeds(loader: Any, epoch: int) -> Any:
    """Return the new ``loader`` with its generator as in ``epoch``: each pass draws one seed for workers."""
    if epoch and isinstance(loader, DataLoader) and loader.generator is not None:
        loader = with_dataset(loader, loader.dataset)
        torch.empty(epoch, dtype=torch.int64, device=loader.generator.device).random_(
            generator=loader.generator
        )
    return loader
