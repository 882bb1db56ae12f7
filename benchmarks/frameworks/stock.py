"""Compares fine-tunings by the stock Hugging Face Trainer with a job's, undisturbed and through a kill.

    python -m benchmarks.frameworks.stock                   all rows of stock.md
    python -m benchmarks.frameworks.stock glue reward       only these; the others stay as they are

The models come from the Hugging Face hub. A row whose package is not installed is left as it is.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

import torch

from benchmarks.pages import write_measured

PAGE = Path(__file__).with_suffix(".md")
SCRIPT = str(Path(__file__).with_name("stock_tasks.py"))
# The model of each row, and the package that has its trainer.
ROWS = {
    "language-modelling": ("distilgpt2", "transformers"),
    "glue": ("DistilBERT", "transformers"),
    "summarisation": ("T5 small", "transformers"),
    "token-classification": ("DistilBERT", "transformers"),
    "image-classification": ("DINOv2 small", "transformers"),
    "reward": ("distilgpt2", "trl"),
    "group-by-length": ("distilgpt2", "transformers"),
    "compile": ("DistilBERT", "transformers"),
    "llama-factory": ("distilgpt2, LoRA", "llamafactory"),
}
HEAD = (
    "| row | model | releases | steps | undisturbed: weights, log | killed: weights, log |\n"
    + "|---" * 6
    + "|"
)
TOLERANCE = 1e-3


def run(folder: Path, task: str, name: str) -> None:
    """Train on two processes. Exits with the end of the output if that fails."""
    start = f"-m fthsdp launch --replicas 2 --folder {name}-job --"
    if name == "stock":
        start = "-m torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node 2"
    print(f"{task}: {name}", flush=True)
    output = folder / f"{name}.txt"
    with output.open("w") as file:
        command = [sys.executable, *start.split(), SCRIPT, task, name]
        if subprocess.run(command, cwd=folder, stdout=file, stderr=file).returncode:
            sys.exit(output.read_text()[-4000:])


def logged(folder: Path, name: str) -> dict[int, torch.Tensor]:
    """Return the loss and the gradient's norm by step."""
    entries = map(json.loads, (folder / f"{name}.jsonl").read_text().splitlines())
    return {step: torch.tensor(values, dtype=torch.float64) for step, *values in entries}


def errors(folder: Path, name: str) -> tuple[float, float]:
    """Return how far the weights and the log of the run ``name`` are from those of the stock run."""
    first, stock, own = (torch.load(folder / f"{run}.pt") for run in ("first", "stock", name))
    expected, log = logged(folder, "stock"), logged(folder, name)
    assert log.keys() == expected.keys(), f"{name} has the steps {list(log)}, and stock {list(expected)}"
    if (generated := folder / "stock.generated").exists():
        assert generated.with_stem(name).read_text() == generated.read_text(), f"{name} generates other text"
    worst = max(float((log[step] / values - 1).abs().max()) for step, values in expected.items())
    return float((own - stock).norm() / (stock - first).norm()), worst


def measure(task: str) -> tuple[str, float]:
    """Return the row of ``task``, and its largest error."""
    model, package = ROWS[task]
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        for name in ("stock", "undisturbed", "killed"):
            run(folder, task, name)
        assert (folder / "was-killed").exists()
        found = [errors(folder, name) for name in ("undisturbed", "killed")]
        steps = len(logged(folder, "stock"))
    releases = ", ".join(f"{one} {metadata.version(one)}" for one in dict.fromkeys([package, "transformers"]))
    cells = [task, model, releases, str(steps), *(f"{weights:.0e}, {log:.0e}" for weights, log in found)]
    return f"| {' | '.join(cells)} |", float(torch.tensor(found).max())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("rows", nargs="*", help=" ".join(ROWS))
    tasks = parser.parse_args().rows or list(ROWS)
    if unknown := set(tasks) - set(ROWS):
        parser.error(f"there is no row {min(unknown)}: choose from {', '.join(ROWS)}")
    failed = False
    for task in tasks:
        if find_spec(ROWS[task][1]) is None:
            print(f"{task}: left out, since {ROWS[task][1]} is not installed")
            continue
        row, worst = measure(task)
        print(row, flush=True)
        failed |= not worst < TOLERANCE
        lines = {line.split()[1]: line for line in [*PAGE.read_text().splitlines(), row] if line[:2] == "| "}
        write_measured(PAGE, "\n".join([HEAD, *(lines[name] for name in ROWS if name in lines)]))
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
