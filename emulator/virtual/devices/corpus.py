"""Generates small synthetic documents in several languages with faker, so no download is needed (design 3.6).

A document depends only on (seed, stream, index) and on the installed version of faker. It does not depend on
the process, the order of calls, or Python's hash seed.
"""

import hashlib
import threading
from collections.abc import Callable, Sequence
from functools import cache, lru_cache, partial
from typing import TYPE_CHECKING, NamedTuple, Protocol

from ftruntime.data import corpus_digest
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ledger import SampleRange

if TYPE_CHECKING:
    from faker import Faker

LOCALES = ("en_US", "de_DE", "fr_FR", "es_ES", "ru_RU", "zh_CN", "ja_JP", "ar_AA", "hi_IN")


class Readable(Protocol):
    """The part of a corpus's interface that an emulation uses."""

    def tokens(self, stream: int, index: int) -> bytes: ...

    def digest(self, ranges: Sequence[SampleRange]) -> int: ...


class Corpus(NamedTuple):
    """Holds the tokens of a rank's samples, as a 64-bit digest and a function that returns their bytes."""

    digest: int
    tokens: Callable[[], bytes]


class Samples(NamedTuple):
    """Holds a rank's corpus and its sample ranges, in the log's format: [[stream, start, count], ...]."""

    corpus: Corpus
    ranges: list[list[int]]


class FakerCorpus:
    """Generates documents of a person, an address, a company and a few sentences, as UTF-8 bytes.

    locales:  faker's names of locales; each document's seed chooses one of them
    streams:  how many streams the job has
    cached:   how many documents, and how many digests, to keep in memory
    Raises ConfigError for a locale that faker does not have.
    """

    def __init__(
        self, seed: int = 0, locales: Sequence[str] = LOCALES, *, streams: int, cached: int = 4096
    ) -> None:
        if streams < 1:
            raise ConfigError(f"streams is {streams}; a corpus needs at least 1")
        if not locales:
            raise ConfigError("no locale given; name at least one, en_US say")
        self._seed = seed
        self._streams = streams
        self._locales = tuple(locales)
        self._faker = cache(_faker)  # loading takes 40 ms a locale, and most runs need no document
        for name in locales:
            if name not in LOCALES:
                self._faker(name)  # refuses an unknown one now
        # Seeding a faker and drawing from it must not interleave between threads.
        self._one_at_a_time = threading.Lock()
        self._cached = lru_cache(maxsize=cached)(self._write)
        self._digests = lru_cache(maxsize=cached)(partial(corpus_digest, self))

    def tokens(self, stream: int, index: int) -> bytes:
        """The bytes of one document, about 200 to 600 of them."""
        if not 0 <= stream < self._streams:
            raise ConfigError(f"no stream {stream}; the corpus has 0 to {self._streams - 1}")
        return self._cached(stream, index)

    def digest(self, ranges: Sequence[SampleRange]) -> int:
        """Return a 64-bit hash of the tokens of ``ranges``. It is cached, since every rank asks for it."""
        return self._digests(tuple(ranges))

    def name(self, ranges: Sequence[SampleRange]) -> int:
        """Return a 64-bit hash that identifies the samples in ``ranges``. Unlike ``digest``, it does not
        generate their text, which depends only on the seed, the stream and the index."""
        spelt = "/".join(f"{r.stream}:{r.start}+{r.count}" for r in ranges)
        digest = hashlib.blake2b(f"{self._seed}/{spelt}".encode(), digest_size=8).digest()
        return int.from_bytes(digest, "little")

    def _write(self, stream: int, index: int) -> bytes:
        key = hashlib.blake2b(f"{self._seed}/{stream}/{index}".encode(), digest_size=16).digest()
        with self._one_at_a_time:
            faker = self._faker(self._locales[int.from_bytes(key[8:], "little") % len(self._locales)])
            faker.seed_instance(int.from_bytes(key[:8], "little"))
            return _document(faker).encode("utf-8")


def _faker(locale: str) -> Faker:
    from faker import Faker

    try:
        # Weighted drawing costs twice as much and buys nothing here.
        return Faker(locale, use_weighting=False)
    except AttributeError:
        raise ConfigError(f"faker has no locale {locale!r}; try one of {', '.join(LOCALES)}") from None


def _document(faker: Faker) -> str:
    address = faker.address().replace("\n", ", ")
    return f"{faker.name()}, {faker.job()}, {faker.company()}\n{address}\n\n{faker.paragraph(4)}\n"
