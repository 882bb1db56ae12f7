"""A small job for the data tests: a sample source that records its reads, and plans for it."""

from concurrent.futures import Executor, Future

from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.ledger import assign
from ftruntime.protocol.plan import Base, Durations, Kind, Plan

REPLICAS, STREAMS, SAMPLES, LAG = 3, 9, 2, 6
CONFIG = JobConfig(replicas=REPLICAS, streams=STREAMS, samples_per_step=SAMPLES, max_stream_lag=LAG)


class AtOnce(Executor):
    def submit(self, function, *arguments):
        done = Future()
        try:
            done.set_result(function(*arguments))
        except OSError as error:
            done.set_exception(error)
        return done


class ToldSource:
    """Tokens that name their sample; remembers every read, and fails for those in ``broken``."""

    def __init__(self):
        self.reads = []
        self.broken = set()

    def tokens(self, stream, index):
        self.reads.append((stream, index))
        if (stream, index) in self.broken:
            raise OSError(f"sample {stream}/{index} cannot be read")
        return f"{stream}/{index}".encode()


def sample_of(tokens):
    stream, index = tokens.decode().split("/")
    return int(stream), int(index)


def make_plan(round, step, ledger, contributors):
    """A plan of kind train on ``ledger``; lineage is left out, loaders do not read it."""
    ranges = assign(ledger, contributors, REPLICAS, SAMPLES, LAG)
    return Plan(
        round=round,
        kind=Kind.TRAIN,
        base=Base(step, "", ledger),
        contributors=tuple(MemberId(replica, 1) for replica in ranges),
        ranges=tuple(ranges.values()),
        catchers=(),
        divisor=len(ranges),
        lr_factor=1.0,
        durations=Durations(close_after=1.0),
    )
