"""Writes and opens a shuffled stream of numbered rows with each of four libraries."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

LIBRARIES = ("datasets", "litdata", "streaming", "torchdata")
FILE_ROWS = 1000


def write_stream(library: str, folder: Path, rows: int) -> None:
    folder.mkdir(parents=True)
    if library == "litdata":
        from litdata.streaming import Cache

        cache = Cache(str(folder), chunk_size=FILE_ROWS)
        for number in range(rows):
            cache[number] = {"id": number}
        cache.done()
        cache.merge()
    elif library == "streaming":
        from streaming import MDSWriter

        with MDSWriter(out=str(folder), columns={"id": "int"}, size_limit=12 * FILE_ROWS) as writer:
            for number in range(rows):
                writer.write({"id": number})
    else:
        import datasets

        datasets.Dataset.from_dict({"id": range(rows)}).save_to_disk(folder)


def open_stream(library: str, folder: Path, batch: int, on_row: Callable[[Any], Any]) -> Any:
    """Return the dataset, which passes each row that it reads through ``on_row``. torchdata has no datasets
    of its own, so its loader gets that of datasets."""
    if library == "litdata":
        import litdata

        return litdata.StreamingDataset(str(folder), shuffle=True, transform=on_row)
    if library == "streaming":
        import streaming

        class Rows(streaming.StreamingDataset):
            def get_item(self, *args: Any) -> Any:
                return on_row(super().get_item(*args))

        return Rows(local=str(folder), batch_size=batch, shuffle=True)
    import datasets

    table = datasets.load_from_disk(folder)
    return table.to_iterable_dataset(len(table) // FILE_ROWS).map(on_row).shuffle(seed=1)
