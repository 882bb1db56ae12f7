"""Writes numbered rows with each library of streams that the manual names, and builds its loader."""

# ruff: noqa: E402
from __future__ import annotations

import os
import sys
from types import ModuleType

os.environ["LITDATA_DISABLE_VERSION_CHECK"] = "1"
# This part of mosaicml-streaming is not used. It imports torchvision, which needs a CUDA build of torch.
sys.modules["streaming.vision"] = ModuleType("streaming.vision")

import datasets
import litdata
import streaming
import webdataset
from datasets.distributed import split_dataset_by_node
from litdata.streaming import Cache
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

from fthsdp import Sharded
from tests.ftruntime.train.feeds.stream_jobs import BATCH

FILES = 4


def write(folder, rows):
    folder /= str(rows)
    for name, ids in {"litdata": range(rows), "even": range(0, rows, 2), "odd": range(1, rows, 2)}.items():
        (folder / name).mkdir(parents=True)
        cache = Cache(str(folder / name), chunk_size=len(ids) // FILES)
        for index, row in enumerate(ids):
            cache[index] = {"id": row}
        cache.done()
        cache.merge()
    with (
        streaming.MDSWriter(out=str(folder / "mosaic"), columns={"id": "int"}) as mosaic,
        webdataset.ShardWriter(str(folder / "%d.tar"), maxcount=rows // FILES, verbose=0) as tars,
    ):
        for row in range(rows):
            mosaic.write({"id": row})
            tars.write({"__key__": str(row), "id": row})


def loader(name, workers, folder, rows):
    """``name`` is a library, and then what differs from its defaults."""
    library, *options = name.split("+")
    shuffle = {"shuffle": True} if "shuffle" in options else {}
    folder /= str(rows)
    if library == "litdata":
        parts = ["even", "odd"] if {"combined", "Sharded"} & {*options} else ["litdata"]
        parts = [litdata.StreamingDataset(str(folder / part), **shuffle) for part in parts]
        kind = litdata.StreamingDataLoader
        if "Sharded" in options:
            return Sharded(lambda shard, shards: kind(parts[shard], batch_size=BATCH), BATCH)
        data = litdata.CombinedStreamingDataset(parts) if "combined" in options else parts[0]
    elif library == "mosaic":
        kind = streaming.StreamingDataLoader
        data = streaming.StreamingDataset(local=str(folder / "mosaic"), batch_size=BATCH, **shuffle)
    elif library == "webdataset":
        splitters = {"split": webdataset.split_by_node, "unsplit": None}
        given = {"nodesplitter": splitters[options[-1]]} if options else {}
        kind = webdataset.WebLoader
        data = webdataset.WebDataset(sorted(map(str, folder.glob("*.tar"))), **given).decode()
        data = data.compose(webdataset.detshuffle(20)) if shuffle else data
    else:
        kind = StatefulDataLoader if library == "torchdata" else DataLoader
        data = datasets.Dataset.from_dict({"id": range(rows)}).to_iterable_dataset(FILES)
        data = data.shuffle(seed=1) if shuffle else data
        if "split" in options:
            data = split_dataset_by_node(data, int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]))
    return (DataLoader if "DataLoader" in options else kind)(data, batch_size=BATCH, num_workers=workers)
