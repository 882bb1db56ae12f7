"""Trains a tiny model on the kind of data that the first argument names. An epoch has two steps."""

import itertools
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import probe
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, Sampler

from fthsdp import Mixture, RandomBatches, Sharded, TokenFile, Trainer

SIZE, BATCH = 8, 4


def row(number: int) -> torch.Tensor:
    probe.count_read()
    return torch.arange(4.0).add(number).sin()


class Rows(Dataset[torch.Tensor]):
    def __len__(self) -> int:
        return SIZE

    def __getitem__(self, index: int) -> torch.Tensor:
        return row(index)


class CountedTokens(TokenFile):
    def __getitem__(self, index: int) -> Any:
        probe.count_read()
        return super().__getitem__(index)[0] / 256


class Bytes:
    batch_size = BATCH

    def tokens(self, stream: int, index: int) -> bytes:
        probe.count_read()
        return index.to_bytes(4, "little")


class CarryingSampler(Sampler[int]):
    """Each epoch continues the generator of the last."""

    def __init__(self) -> None:
        self.generator = torch.Generator().manual_seed(0)

    def __len__(self) -> int:
        return SIZE

    def __iter__(self) -> Iterator[int]:
        probe.count_read()
        return iter(torch.randperm(SIZE, generator=self.generator).tolist())


class EpochSampler(CarryingSampler):
    def set_epoch(self, epoch: int) -> None:
        self.generator.manual_seed(epoch)


class Endless(IterableDataset[torch.Tensor]):
    def __iter__(self) -> Iterator[torch.Tensor]:
        return map(row, itertools.count())


class Resumable(IterableDataset[torch.Tensor]):
    def __init__(self) -> None:
        self.next = 0

    def __iter__(self) -> Iterator[torch.Tensor]:
        while True:
            self.next += 1
            yield row(self.next)

    def state_dict(self) -> dict[str, int]:
        return {"next": self.next}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.next = state["next"]


class ByEpoch(IterableDataset[torch.Tensor]):
    def __init__(self, first: int = 0) -> None:
        self.first, self.epoch = first, 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[torch.Tensor]:
        return (row(self.first + self.epoch * SIZE + index) for index in range(SIZE))


class CountsPasses(IterableDataset[torch.Tensor]):
    def __init__(self) -> None:
        self.passes = 0

    def __iter__(self) -> Iterator[torch.Tensor]:
        self.passes += 1
        return (row(self.passes * SIZE + index) for index in range(SIZE))


def token_file() -> TokenFile:
    if not (path := Path("tokens.bin")).exists():
        path.write_bytes(bytes(range(4 * SIZE + 1)))
    return CountedTokens(path, 4, "uint8")


DATA: dict[str, Callable[[], Any]] = {
    "map": lambda: DataLoader(Rows(), BATCH, shuffle=True),
    "tokens": lambda: DataLoader(token_file(), BATCH, shuffle=True),
    "mixture": lambda: DataLoader(Mixture([Rows(), Rows()], [0.7, 0.3]), BATCH),
    "drawn": lambda: RandomBatches(lambda: row(0) + torch.randn(BATCH, 4), BATCH),
    "bytes": Bytes,
    "sampler": lambda: DataLoader(Rows(), BATCH, sampler=EpochSampler()),
    "carrying-sampler": lambda: DataLoader(Rows(), BATCH, sampler=CarryingSampler()),
    "stream": lambda: DataLoader(Resumable(), BATCH),
    "stream-epochs": lambda: DataLoader(ByEpoch(), BATCH),
    "sharded": lambda: Sharded(lambda shard, shards: DataLoader(ByEpoch(shard << 20), BATCH), BATCH),
    "stateless-stream": lambda: DataLoader(Endless(), BATCH),
    "changing-stream": lambda: DataLoader(CountsPasses(), BATCH),
}

if __name__ == "__main__":
    kind, save_every, milestone_every = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    # The others wait for a replica that restarts, so that ages are exact.
    config = {"min_replicas": int(os.environ["FTHSDP_REPLICAS"]), "milestone_every": milestone_every}
    batch = "elastic" if kind == "sharded" else None  # its shards have no state
    job = Trainer(model, optimizer, data=DATA[kind](), batch=batch, save_every=save_every, config=config)
    for step in job.steps(until=1_000_000):
        if step.first_attempt:
            probe.step(step.number)
        for batch in step:
            inputs = torch.tensor([list(sample) for sample in batch]) / 256 if kind == "bytes" else batch
            step.backward(model(inputs).square().mean())
