"""Trains the configuration of Llama 2 7B with the Hugging Face adapter, FSDP2 and checkpoints."""

from __future__ import annotations

import tempfile

import torch
import transformers

from fthsdp.huggingface import fault_tolerant

if __name__ == "__main__":
    transformers.set_seed(0)
    args = transformers.TrainingArguments(
        "outputs", max_steps=3, save_steps=2, save_total_limit=1, per_device_train_batch_size=1, bf16=True,
        disable_tqdm=True, fsdp="full_shard auto_wrap", fsdp_config={"version": 2},
    )  # fmt: skip
    with tempfile.TemporaryDirectory() as folder:  # a dry run needs no weights
        transformers.LlamaConfig().save_pretrained(folder)
        model = transformers.LlamaForCausalLM.from_pretrained(folder)
    data = [{"input_ids": row, "labels": row} for row in torch.randint(32000, (2048, 1024))]
    trainer = fault_tolerant(transformers.Trainer)(model=model, args=args, train_dataset=data)
    trainer.train()
    trainer.save_model()
