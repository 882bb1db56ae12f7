"""Trains a tiny model with the Hugging Face adapter. It logs each step, and an epoch has two."""

from typing import Any

import probe
import torch
import transformers

from fthsdp.huggingface import fault_tolerant


class Model(torch.nn.Linear):
    def forward(self, x: torch.Tensor) -> Any:  # type: ignore[override]
        return {"loss": super().forward(x).square().mean()}


class Probe(transformers.TrainerCallback):
    def on_step_begin(self, args: Any, state: Any, control: Any, **more: Any) -> None:
        probe.step(state.global_step)


def counted_randperm(*arguments: Any, randperm: Any = torch.randperm, **options: Any) -> Any:
    """transformers makes the sampler, so its listings are counted here."""
    probe.count_read()
    return randperm(*arguments, **options)


if __name__ == "__main__":
    vars(torch)["randperm"] = counted_randperm
    transformers.set_seed(0)
    args = transformers.TrainingArguments(
        "output", max_steps=1_000_000, per_device_train_batch_size=4, logging_steps=1, save_steps=50,
        save_total_limit=2, disable_tqdm=True, report_to=[], use_cpu=True,
    )  # fmt: skip
    rows = [{"x": row} for row in torch.randn(8, 4)]
    trainer = fault_tolerant(transformers.Trainer)
    trainer(model=Model(4, 1), args=args, train_dataset=rows, callbacks=[Probe()]).train()
