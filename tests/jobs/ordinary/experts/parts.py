"""torchtitan's debug recipe of DeepSeek-V3, cut to one dense layer and one of experts, on CPUs."""

from benchmarks.training.titan_cpu import debug_config  # isort: skip

import sys

import torch
from torchtitan.hf_datasets.text_datasets import DATASETS

from tests.jobs.ordinary import witness


def _text_of(sample):
    witness.read()
    return sample["text"][:24]  # so that every other step reads


def recipe():
    """Return the recipe with the command line's changes."""
    DATASETS["python"].sample_processor = _text_of
    # torchtitan's experts compute in bfloat16. Its rounding sends tokens to other experts, so that even two
    # stock runs drift apart, which would hide a wrong update.
    torch.Tensor.bfloat16 = torch.Tensor.float
    sizes = ["--training.seq_len=16", "--training.local_batch_size=1"]
    export = ["--checkpoint.enable", "--checkpoint.last_save_model_only", "--checkpoint.interval=500"]
    return debug_config("deepseek_v3", 2, [*sizes, *export, *sys.argv[1:]])


def train(trainer):
    def watch(model, inputs):
        # A stream warms up on its first rows, also in a run that begins at a later step.
        if not (hasattr(trainer, "attempt") and trainer.attempt.warm_up):
            witness.microbatch(trainer.step - 1, inputs[0])

    (model,) = trainer.model_parts
    model.register_forward_pre_hook(watch)
    trainer.train()
    trainer.close()
