"""Compares the example scripts of transformers, TRL and LLaMA-Factory with themselves as a job.

    python -m benchmarks.frameworks.stock TRANSFORMERS/examples/pytorch                all rows of stock.md
    python -m benchmarks.frameworks.stock TRANSFORMERS/examples/pytorch glue reward    only these

TRANSFORMERS is a checkout of that project. The models come from the Hugging Face hub. A row whose package is
not installed is left as it is.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any, NamedTuple

import torch
from PIL import Image

from benchmarks.pages import write_measured

PAGE = Path(__file__).with_suffix(".md")
WITNESS = str(Path(__file__).with_name("stock_witness.py"))
HEAD = "| row | script | model | releases | undisturbed: weights, log | killed: weights, log |\n" + "|---" * 6
TOLERANCE = 1e-3
SAMPLES = 19  # two whole steps, and a short one whose last round is completed with first samples
STEPS = 6
# With SGD, since Adam would hide a wrong scale of the gradient.
COMMON = """--do_train --use_cpu --num_train_epochs 2 --per_device_train_batch_size 2 --optim sgd
    --gradient_accumulation_steps 2 --learning_rate 0.01 --logging_steps 1 --save_strategy no
    --report_to none --disable_tqdm true"""
FILES = "--train_file {0}.json --validation_file {0}.json --do_eval --max_eval_samples 6"
GPT = "distilbert/distilgpt2"
BERT = "sentence-transformers/all-MiniLM-L6-v2"
GLUE = "text-classification/run_glue.py", BERT, FILES.format("pairs") + " --max_seq_length 24"
NER = "token-classification/run_ner.py", BERT, FILES.format("words")


class Row(NamedTuple):
    """``script`` is in the folder of examples, unless it is in another ``package`` than transformers."""

    script: str
    model: str
    arguments: str
    more: str = ""
    package: str = "transformers"


ROWS = {
    "language-modelling": Row(
        "language-modeling/run_clm.py",
        GPT,
        FILES.format("texts") + f" --block_size 8 --max_train_samples {SAMPLES}",
    ),
    "glue": Row(*GLUE),
    "summarisation": Row(
        "summarization/run_summarization.py",
        "google-t5/t5-small",
        FILES.format("summaries") + " --predict_with_generate --val_max_target_length 8",
    ),
    "token-classification": Row(*NER),
    "image-classification": Row(
        "image-classification/run_image_classification.py",
        "facebook/dinov2-small",
        "--train_dir images --validation_dir images --do_eval --max_eval_samples 6"
        " --image_processor_name processor --remove_unused_columns false --label_column_name label",
    ),
    "reward": Row("scripts/reward.py", GPT, "--dataset_name preferences --bf16 false", package="trl"),
    "group-by-length": Row(*NER, "--train_sampling_strategy group_by_length"),
    "compile": Row(*GLUE, "--torch_compile"),
    "llama-factory": Row(
        "train/sft/workflow.py",
        GPT,
        "--dataset help --dataset_dir . --template default --finetuning_type lora --lora_target c_attn",
        package="llamafactory",
    ),
}


def write_data(folder: Path) -> None:
    """Write a data set for each script. The text is Python's help."""
    paragraphs = [part.split() for part in topics["types"].split("\n\n") if len(part.split()) > 20]
    texts = [" ".join(words[: 6 + len(words) % 13]) for words in paragraphs[:SAMPLES]]
    sets: dict[str, Any] = {
        "texts": [{"text": text} for text in texts],
        "pairs": [{"sentence1": t[:20], "sentence2": t[20:], "label": len(t) % 2} for t in texts],
        "summaries": [{"text": text, "summary": text[: len(text) // 2]} for text in texts],
        "words": [{"tokens": t.split(), "ner_tags": ["OB"[len(w) % 2] for w in t.split()]} for t in texts],
        "preferences/train": [{"chosen": t, "rejected": " ".join(t.split()[::-1])} for t in texts],
        "help": [{"instruction": text[:20], "input": "", "output": text[20:]} for text in texts],
        "dataset_info": {"help": {"file_name": "help.json"}},
        "processor/preprocessor_config": {"image_processor_type": "BitImageProcessor", "size": 56},
    }
    for name, content in sets.items():
        file = folder / f"{name}.json"
        file.parent.mkdir(exist_ok=True)
        file.write_text(json.dumps(content))
    for index in range(SAMPLES):  # each of one colour, which the script's random crops and flips keep
        file = folder / "images" / ("odd" if index % 2 else "even") / f"{index}.png"
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (64, 64), (index * 13, index % 2 * 200, index * 101 % 256)).save(file)


def run(folder: Path, name: str, script: Path, row: Row) -> None:
    """Train on two processes. Exits with the end of the output if that fails."""
    start = f"-m fthsdp launch --replicas 2 --folder {name}-job --"
    if name == "stock":
        start = "-m torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node 2"
    arguments = f"{COMMON} --model_name_or_path {row.model} --output_dir {name} {row.arguments} {row.more}"
    command = [sys.executable, *start.split(), WITNESS, name, str(script), *arguments.split()]
    env = os.environ | {"HF_DATASETS_CACHE": f"{name}-cache", "HF_UPDATE_DOWNLOAD_COUNTS": "0"}
    env["FTHSDP_PRELOAD"] = "datasets,transformers.trainer"  # the launcher sees only the witness's imports
    print(f"{script.name}: {name}", flush=True)
    output = folder / f"{name}.txt"
    with output.open("w") as file:
        if subprocess.run(command, cwd=folder, env=env, stdout=file, stderr=file).returncode:
            sys.exit(output.read_text()[-4000:])


def logged(folder: Path, name: str) -> torch.Tensor:
    """Return the loss and the gradient's norm of each step, and the mean loss that the script has stored."""
    entries = map(json.loads, (folder / f"{name}.jsonl").read_text().splitlines())
    steps = {step: values for step, *values in entries}
    assert list(steps) == list(range(1, STEPS + 1)), f"{name} has the steps {list(steps)}"
    mean = stored(folder / name).get("train_loss", 1.0)
    return torch.tensor([*(value for pair in steps.values() for value in pair), mean], dtype=torch.float64)


def stored(output: Path) -> dict[str, float]:
    """Return the script's results, without its speeds."""
    file = output / "all_results.json"
    results = json.loads(file.read_text()) if file.exists() else {}
    return {key: value for key, value in results.items() if not key.endswith(("runtime", "_second"))}


def errors(folder: Path, name: str) -> tuple[float, float]:
    """Return how far the weights and the log of the run ``name`` are from those of the stock run."""
    first, stock, own = (torch.load(folder / f"{run}.pt") for run in ("first", "stock", name))
    expected, results = stored(folder / "stock"), stored(folder / name)
    assert results.keys() == expected.keys(), f"{name} stores {results}, and stock {expected}"
    for key in results.keys() - {"train_loss", "eval_loss", "perplexity"}:
        if results[key] != expected[key]:  # stock's evaluation can depend on its processes, see the page
            print(f"{name} has {key} {results[key]}, and stock {expected[key]}")
    # A job keeps the history of its logs in _logs, for a resume.
    files = [sorted({file.name for file in (folder / run).iterdir()} - {"_logs"}) for run in ("stock", name)]
    assert files[0] == files[1], f"{name} writes {files[1]}, and stock {files[0]}"
    worst = (logged(folder, name) / logged(folder, "stock") - 1).abs().max()
    return float((own - stock).norm() / (stock - first).norm()), float(worst)


def measure(task: str, script: Path, folder: Path) -> tuple[str, float]:
    """Return the line of the table for ``task``, and its largest error."""
    row = ROWS[task]
    write_data(folder)
    for name in ("stock", "undisturbed", "killed"):
        if not (folder / f"{name}.done").exists():
            run(folder, name, script, row)
            (folder / f"{name}.done").touch()
    assert (folder / "was-killed").exists()
    found = [errors(folder, name) for name in ("undisturbed", "killed")]
    packages = dict.fromkeys(["fthsdp", row.package, "transformers"])
    releases = ", ".join(f"{package} {metadata.version(package)}" for package in packages)
    figures = [f"{weights:.0e}, {log:.0e}" for weights, log in found]
    cells = [task, f"`{script.name}`", row.model.partition("/")[2], releases, *figures]
    return f"| {' | '.join(cells)} |", float(torch.tensor(found).max())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("examples", type=Path, help="the folder examples/pytorch of transformers")
    parser.add_argument("rows", nargs="*", help=" ".join(ROWS))
    parser.add_argument("--keep", type=Path, help="keep the runs in this folder, and repeat none that ended")
    args = parser.parse_args()
    if unknown := set(args.rows) - set(ROWS):
        parser.error(f"there is no row {min(unknown)}: choose from {', '.join(ROWS)}")
    needs_examples = any(ROWS[task].package == "transformers" for task in args.rows or ROWS)
    if needs_examples and not (args.examples / GLUE[0]).exists():
        parser.error(f"{args.examples} has no {GLUE[0]}: give the folder examples/pytorch of transformers")
    failed = False
    for task in args.rows or ROWS:
        row = ROWS[task]
        if not (spec := find_spec(row.package)):
            print(f"{task}: left out, since {row.package} is not installed")
            continue
        home = args.examples.resolve() if row.package == "transformers" else Path(str(spec.origin)).parent
        with tempfile.TemporaryDirectory() as temporary:
            folder = Path(args.keep or temporary, task)
            folder.mkdir(parents=True, exist_ok=True)
            line, worst = measure(task, home / row.script, folder)
        print(line, flush=True)
        failed |= not worst < TOLERANCE
        lines = {old.split()[1]: old for old in [*PAGE.read_text().splitlines(), line] if old[:2] == "| "}
        write_measured(PAGE, "\n".join([f"{HEAD}|", *(lines[name] for name in ROWS if name in lines)]))
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
