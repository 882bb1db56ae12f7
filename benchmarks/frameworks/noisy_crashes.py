"""The adapters' crash cases with dropout, bfloat16 and noisy kernels, in which no life may be refused.

    python -m benchmarks.frameworks.noisy_crashes huggingface|torchtitan|megatron

With ``--train`` after the name, it is the script of that job.
"""

import contextlib
import runpy
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch

from benchmarks.frameworks.crashes import CASES
from conformance.crashtest.faults import read_case
from conformance.crashtest.job import CrashTestJob
from conformance.crashtest.judge import Verdict
from conformance.crashtest.run import Run
from conformance.crashtest.servers import Servers
from conformance.crashtest.session import CrashTest
from fthsdp import Job
from tests.jobs.campaign.noise import NoisyKernels

ROOT = Path(__file__).resolve().parents[2]


def huggingface() -> None:
    import transformers

    from fthsdp.huggingface import fault_tolerant

    torch.manual_seed(0)
    config = transformers.GPT2Config(vocab_size=32, n_positions=8, n_embd=16, n_layer=1, n_head=2)
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(32, (512, 8))]
    settings = {"use_cpu": True, "bf16": True, "max_steps": 12, "save_steps": 3, "report_to": []}
    batch = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2}
    arguments = transformers.TrainingArguments("outputs", **settings, **batch)
    model = transformers.GPT2LMHeadModel(config)  # GPT-2 has dropout by default
    fault_tolerant(transformers.Trainer)(model, arguments, train_dataset=rows).train()


def llama3() -> Any:
    from benchmarks.training import titan_recipes

    config = titan_recipes.llama3()
    titan_recipes.compute_in(config, "bfloat16")
    return config


def torchtitan() -> None:
    from benchmarks.training import titan_recipes

    # Its models have no dropout, so their activation gets one.
    silu = torch.nn.functional.silu
    torch.nn.functional.silu = lambda input, inplace=False: torch.nn.functional.dropout(silu(input), 0.1)
    titan_recipes.main(["--module", "__main__", "--config", "llama3"])


def megatron() -> None:
    sys.argv[1:] = ["--dropout", "0.1", "--steps", "12"]  # bfloat16 is its default
    runpy.run_path(str(ROOT / "examples" / "megatron_gpt.py"), run_name="__main__")


def make_bodies_noisy() -> None:
    """Updates stay exact, since the replicas' states must be equal."""
    attempt = Job._attempt

    def noisy(job: Job, *arguments: Any) -> Iterator[Any]:
        with contextlib.closing(attempt(job, *arguments)) as steps:
            for step in steps:
                with NoisyKernels():
                    yield step

    Job._attempt = noisy


class WithoutRefusals(CrashTest):
    def judge_run(self, run: Run) -> Verdict:
        from conformance.crashtest._trial import (
            false_refusals,
        )  # a rank would import faultinject a second time

        verdict = super().judge_run(run)
        verdict.findings += false_refusals(run)
        return verdict


def crash_test(name: str) -> bool:
    with tempfile.TemporaryDirectory() as folder, contextlib.closing(Servers()) as servers:
        for package in ("tests", "benchmarks"):
            Path(folder, package).symlink_to(ROOT / package)
        command = f"fthsdp launch --replicas 2 --ranks 2 -- -m {__spec__.name} {name} --train".split()
        job = CrashTestJob(tuple(command), folder=Path(folder), mock_gpu="h100:4" * (name == "megatron"))
        with contextlib.closing(WithoutRefusals(job, servers, print)) as test:
            print(report := test.run([read_case(case) for case in CASES], jobs=1))
    return not report.failures


if __name__ == "__main__":
    if "--train" not in sys.argv:
        sys.exit(not crash_test(sys.argv[1]))
    make_bodies_noisy()
    {"huggingface": huggingface, "torchtitan": torchtitan, "megatron": megatron}[sys.argv[1]]()
