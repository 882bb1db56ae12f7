"""Combines several map-style datasets into one, in fixed proportions."""

import math
import struct
from collections.abc import Iterable, Mapping, Sequence
from fractions import Fraction
from typing import Any, Final, NamedTuple

from torch.utils.data import Dataset, IterableDataset

from ftruntime.data.order import random_bits, shuffled
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ledger import SampleRange
from ftruntime.protocol.skips import merged
from ftruntime.system.formats import FIRST, refusal

HISTORY: Final = "mixture"  # begins the keys of a mixture in the feed's state
FORMAT: Final = 2  # of those keys. 1 has no skips, and no key for its number
Spans = list[tuple[int, int]]  # (start, end), sorted and apart


class _Stage(NamedTuple):
    """The weights from the job's sample ``start`` on.

    fractions:  each dataset takes its fraction of the places that those before it have left
    taken:      how many samples each dataset has given in earlier stages
    """

    start: int
    fractions: list[Fraction]
    taken: list[int]


class Mixture(Dataset[Any]):
    """Interleaves ``datasets`` evenly by ``weights``. Each is shuffled, and repeats only when it is used up.

    An epoch has as many samples as the datasets have together; the next one continues each dataset. A resumed
    job may have other weights, also 0, and more datasets at the end. Each then continues where it was.
    """

    def __init__(self, datasets: Sequence[Any], weights: Sequence[float], *, seed: int = 0) -> None:
        if len(weights) != len(datasets) or not any(weights) or not all(0 <= w < math.inf for w in weights):
            raise ConfigError(
                f"weights are {list(weights)}: give one for each of {len(datasets)} datasets, none negative "
                "and at least one above 0"
            )
        for part, dataset in enumerate(datasets):
            if isinstance(dataset, IterableDataset) or not hasattr(dataset, "__len__") or not len(dataset):
                raise ConfigError(f"dataset {part} of the mixture is empty or iterable: give a map-style one")
        self.datasets = list(datasets)
        self.weights = [float(w) for w in weights]
        self.seed = seed
        # What was to be skipped when the weights changed: the job's places, and each dataset's samples in the
        # order in which it gives them. Stages count neither, so no weights move a sample out of a skip.
        self._skipped_places: Spans = []
        self._skipped_samples: list[Spans] = [[] for _ in datasets]
        self._set_stages({0: self.weights})
        self._order_key: tuple[int, ...] = ()
        self._size = sum(map(len, datasets))
        self._epoch = 0

    def __len__(self) -> int:
        return self._size

    def set_epoch(self, epoch: int) -> None:
        self._epoch = epoch

    def locate(self, index: int) -> tuple[int, int]:
        """Return the number of the dataset that supplies sample ``index`` of the current epoch, and the index
        in that dataset."""
        if not 0 <= index < self._size:
            raise IndexError(f"index {index} is not in a mixture of {self._size} samples")
        place = _without(self._skipped_places, self._epoch * self._size + index)
        stage = next(stage for stage in reversed(self._stages) if stage.start <= place)
        place -= stage.start
        part = 0
        while (taken := int(place * stage.fractions[part])) == int((place + 1) * stage.fractions[part]):
            place = place - taken
            part = part + 1
        size = len(self.datasets[part])
        turn, within = divmod(_around(self._skipped_samples[part], stage.taken[part] + taken), size)
        return part, shuffled(within, size, random_bits(self.seed, part, turn, *self._order_key))

    def _set_stages(self, weights_from: Mapping[int, list[float]]) -> None:
        self._stages: list[_Stage] = []
        for start, weights in sorted(weights_from.items()):
            exact = [Fraction(str(weight)) for weight in weights]
            fractions = [weight and weight / sum(exact[part:]) for part, weight in enumerate(exact)]
            self._stages.append(_Stage(_without(self._skipped_places, start), fractions, self._taken(start)))

    def _taken(self, place: int) -> list[int]:
        """Return how many samples each dataset gives before ``place``, which is in the last stage."""
        if not self._stages:
            return [0] * len(self.datasets)
        last = self._stages[-1]
        places = _without(self._skipped_places, place) - last.start
        taken = list(last.taken)
        for part, fraction in enumerate(last.fractions):
            taken[part] += int(places * fraction)
            places -= int(places * fraction)
        return taken

    def _skip(self, places: Spans) -> None:
        """Take ``places`` out of the mixture, with the samples that the last stage puts there."""
        counts = [(self._taken(start), self._taken(end)) for start, end in places]
        for part, known in enumerate(self._skipped_samples):
            more = [(_around(known, first[part]), _around(known, last[part])) for first, last in counts]
            self._skipped_samples[part] = _joined(known + more)
        self._skipped_places = _joined(self._skipped_places + places)

    def __getitem__(self, index: int) -> Any:
        part, within = self.locate(index)
        try:
            return self.datasets[part][within]
        except Exception as error:
            error.add_note(f"in sample {within} of dataset {part} of the mixture")
            raise


def continue_mixture(
    mixture: Mixture,
    saved: Mapping[str, int],
    parts: Sequence[int],
    start: int,
    order_key: tuple[int, ...],
    skips: Spans,
) -> dict[str, int]:
    """Give ``mixture`` the ``saved`` weights for the job's samples before ``start``, and return what to save.

    parts:      a hash of each dataset. Unless they begin with the saved ones, the mixture is a new one
    order_key:  further seeds for the order within each dataset
    skips:      the places that the job has been told to skip
    """
    if why := refusal(saved.get(f"{HISTORY} format", FIRST), FORMAT):
        raise ConfigError(f"the Mixture's stored state cannot be read: {why}")
    history = {f"{HISTORY} part {part}": digest for part, digest in enumerate(parts)}
    earlier = {key: digest for key, digest in saved.items() if key.startswith(f"{HISTORY} part")}
    stages = {0: mixture.weights}
    history[HISTORY] = random_bits(*parts, *map(_bits, mixture.weights)) >> 16
    continues = bool(earlier) and earlier.items() <= history.items()
    spans = [_saved_spans(saved, name) if continues else [] for name in ("places", *range(len(parts)))]
    mixture._skipped_places, *mixture._skipped_samples = spans
    if continues:
        history[HISTORY] = saved[HISTORY]
        stages = {}
        for key, bits in saved.items():
            if key.startswith(f"{HISTORY} weight"):
                part, begins = map(int, key.split()[2:])
                (weight,) = struct.unpack("d", struct.pack("q", bits))
                stages.setdefault(begins, [0.0] * len(parts))[part] = weight
        stages = {begins: weights for begins, weights in stages.items() if begins <= start}
        if stages[max(stages)] != mixture.weights:
            mixture._set_stages(stages)
            mixture._skip(_joined((max(first, start), end) for first, end in skips))
            stages[start] = mixture.weights
    mixture._set_stages(stages)
    mixture._order_key = order_key
    for begins, weights in sorted(stages.items()):
        history |= {f"{HISTORY} weight {part} {begins}": _bits(w) for part, w in enumerate(weights) if w}
    for name, skipped in [("places", mixture._skipped_places), *enumerate(mixture._skipped_samples)]:
        history |= {f"{HISTORY} skip {name} {first}": end for first, end in skipped}
        if skipped:
            history[f"{HISTORY} format"] = FORMAT
    return history


def _saved_spans(saved: Mapping[str, int], name: object) -> Spans:
    prefix = f"{HISTORY} skip {name} "
    return sorted(
        (int(key.removeprefix(prefix)), end) for key, end in saved.items() if key.startswith(prefix)
    )


def _joined(spans: Iterable[tuple[int, int]]) -> Spans:
    ranges = merged(SampleRange(0, start, end - start) for start, end in spans if start < end)
    return [(one.start, one.start + one.count) for one in ranges]


def _without(spans: Spans, number: int) -> int:
    """Return how many numbers below ``number`` are in none of ``spans``."""
    return number - sum(min(end, number) - start for start, end in spans if start < number)


def _around(spans: Spans, count: int) -> int:
    """Return the number outside ``spans`` that has ``count`` such numbers below it."""
    for start, end in spans:
        if start <= count:
            count += end - start
    return count


def _bits(weight: float) -> int:
    """Return ``weight`` exactly, as an integer, since a feed's state holds only those."""
    return int(struct.unpack("q", struct.pack("d", weight))[0])
