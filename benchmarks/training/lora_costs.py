"""Measures LoRA on distilgpt2 under the Trainer of transformers, with and without ``fault_tolerant``.

    python -m benchmarks.training.lora_costs

Each trains 20 steps of 2 x 32 tokens in a process of its own, on one thread, and saves every second step with
``save_total_limit=1``. The CPU time is that of ``train()``, and the memory is the peak of the whole process.
"""

import argparse
import json
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

MIB = 1 << 20


def measure(is_wrapped: bool) -> dict[str, float]:
    import peft
    import torch
    import transformers as hf

    torch.set_num_threads(1)
    hf.set_seed(0)
    base = hf.AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
    frozen_bytes = sum(param.nbytes for param in base.parameters())
    model = peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True))
    args = hf.TrainingArguments(
        "output",
        max_steps=20,
        per_device_train_batch_size=2,
        save_steps=2,
        save_total_limit=1,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
    )
    kind = hf.Trainer
    if is_wrapped:
        from fthsdp.huggingface import fault_tolerant

        kind = fault_tolerant(kind)
    samples = [{"input_ids": row, "labels": row} for row in torch.randint(50_000, (64, 32))]
    step_ends_s = []
    clock = hf.TrainerCallback()
    clock.on_step_end = lambda *args, **more: step_ends_s.append(time.process_time())
    trainer = kind(model=model, args=args, train_dataset=samples, callbacks=[clock])
    began_s = time.process_time()
    trainer.train()
    cpu_s = time.process_time() - began_s
    files = {file.stat().st_ino: file.stat().st_size for file in Path().rglob("*") if file.is_file()}
    # Not ru_maxrss, which begins with the memory of the parent.
    peak_bytes = int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]) << 10
    return {
        "cpu": cpu_s,
        "later": step_ends_s[-1] - step_ends_s[1],
        "disk": sum(files.values()),
        "peak": peak_bytes,
        "frozen": frozen_bytes,
    }


def _in_process(kind: str) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-P", __file__, kind]
        return dict(json.loads(subprocess.check_output(command, cwd=folder).splitlines()[-1]))


def rows() -> list[tuple[str, str, str, str]]:
    """Return what was measured, the stock Trainer's figure, fthsdp's, and their ratio."""
    stock, own = _in_process("stock"), _in_process("wrapped")

    def sizes(key: str) -> tuple[str, str]:
        return f"{stock[key] / MIB:,.0f} MiB", f"{own[key] / MIB:,.0f} MiB"

    def seconds(key: str) -> tuple[str, str, str]:
        return f"{stock[key]:.1f} s", f"{own[key]:.1f} s", f"{own[key] / stock[key]:.2f} x"

    return [
        ("LoRA: disk", *sizes("disk"), f"{own['disk'] / own['frozen']:.2f} x the frozen weights"),
        ("LoRA: peak memory", *sizes("peak"), f"{own['peak'] / stock['peak']:.2f} x"),
        ("LoRA: CPU time of 20 steps and 10 saves, with the start", *seconds("cpu")),
        ("LoRA: CPU time of the last 18 steps and 9 saves", *seconds("later")),
    ]


if __name__ == "__main__":
    if sys.argv[1:] in (["stock"], ["wrapped"]):
        print(json.dumps(measure(sys.argv[1] == "wrapped")))
    else:
        argparse.ArgumentParser(description=__doc__).parse_args()
        print("\n".join(map(" | ".join, rows())))
