"""Runs every example script on mock GPUs: ``python -m tests.emulator.gpu.example_cases [WORD]``."""

import importlib
import tempfile
from functools import partial
from pathlib import Path

from . import command_cases
from .cases import run_cases

EXAMPLES = Path(__file__).parents[3] / "examples"
GPT = "--steps 2 --block 8 --width 8 --batch 64 --accum 1"
# The options of fthsdp run, and those of the script.
RUNS = {
    "fsdp2": ("", ""),
    "fsdp2_ft": ("--ranks 1", ""),
    "gpt": ("--ranks 1", GPT),
    "gpt_ft": ("--ranks 1", GPT),
    "llama": ("", "--steps 1 --layers 1 --tp 2"),
    "lora": ("--ranks 1", "--steps 2 --batch 1 --length 8"),
    "resnet": ("--ranks 1", "--epochs 1 --images 8 --batch 4"),
    "shrink": ("", "--steps 1 --mesh tp=-1"),
    "tutorial": ("--ranks 1", "--steps 2"),
    "train_lm": ("--ranks 1", "--steps 2 --width 16 --depth 1 --samples 2"),
}
# command_cases.py runs the first two, the third is no script, and the others have tests of their own.
ELSEWHERE = (
    "rehearse",
    "finetune",
    "gpt_model",
    "megatron_gpt",
    "own_optimizer",
    "diloco",
    "grpo",
    "at_scale",
    "resume_bug",
)


def run(name):
    options, arguments = RUNS[name]
    command_cases.rehearse(f"{options} -- {EXAMPLES / name}.py {arguments}", 0)


if __name__ == "__main__":
    assert {script.stem for script in EXAMPLES.glob("*.py")} == {*RUNS, *ELSEWHERE}, "list the new example"
    for module in ("emulator.gpu.installation", "emulator.dry_run.launch", "fthsdp.commands.run"):
        importlib.import_module(module)  # once, for all forks
    with tempfile.TemporaryDirectory() as command_cases.root:
        run_cases({f"case_{name}": partial(run, name) for name in RUNS})
