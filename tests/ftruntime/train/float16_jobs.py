"""Trains in float16: as a stock run under torchrun, and converted under the launcher, where a rank dies once.

Each run writes its scales, and by how much its weights have changed.
"""

import json
import os
import signal
import sys
import time
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

import fthsdp

STEPS, REQUEUE_AT, KILL_AT = 12, 3, 7
NAME, REPLICA = sys.argv[1], os.environ.get("FTHSDP_REPLICA")


def updated(step, scaler):
    with open("own" if REPLICA else "stock", "a") as file:
        file.write(json.dumps([step, scaler.get_scale()]) + "\n")
    if REPLICA and step >= REQUEUE_AT and not Path("requeued").exists():
        Path("requeue").touch()
        time.sleep(2)  # or the job would end before the signal comes
    if (REPLICA, os.environ["RANK"], step) == ("0", "0", KILL_AT) and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def weights_of(model):
    trained = (param.detach() for param in model.parameters() if param.requires_grad)
    return torch.cat([getattr(param, "full_tensor", param.cpu)().flatten() for param in trained])


def fsdp():
    mesh = fthsdp.replica_mesh()
    model = nn.Sequential(nn.Linear(4, 16), nn.SiLU(), nn.Linear(16, 4))
    rows = torch.randn(STEPS * 8, 16, 4)
    policy = MixedPrecisionPolicy(torch.float16, None if "float16" in NAME else torch.float32)
    for module in (model[0], model):
        fully_shard(module, mesh=mesh, mp_policy=policy).set_force_sum_reduction_for_comms(True)
    first, optimizer = weights_of(model), torch.optim.SGD(model.parameters(), 0.1, 0.5)
    scaler = torch.amp.GradScaler("cpu", 2.0**19, growth_interval=2)

    def loss_of(x):
        return (model(x).float() - x - 1).square().mean()

    if REPLICA:
        options = {"accumulation": 2, "batch": "constant", "max_norm": 0.5, "save_every": 2, "scaler": scaler}
        options["after_update"] = lambda update: updated(update.step, scaler)
        for step in fthsdp.Trainer(model, optimizer, torch.utils.data.DataLoader(rows), **options).steps(
            STEPS
        ):
            for x in step:
                step.backward(loss_of(x))
    else:
        for number, batch in enumerate(rows[dist.get_rank() :: mesh.size()].split(2)[:STEPS], 1):
            for x in batch.split(1):
                scaler.scale(loss_of(x) / 2).backward()
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            updated(number, scaler)
    return weights_of(model) - first


def lora():
    from emulator.gpu import install

    install("h100:2", compute_bytes=1 << 40)  # accelerate makes no scaler on a CPU
    os.environ.update(FTHSDP_SUMS="nccl", USE_HUB_KERNELS="0")  # mock GPUs cannot run downloaded kernels
    import peft
    import transformers as hf

    from fthsdp.huggingface import fault_tolerant

    torch.manual_seed(0)
    without_dropout = dict.fromkeys(["attn_pdrop", "embd_pdrop", "resid_pdrop"], 0.0)
    base = hf.AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2", **without_dropout)
    model = peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True))
    first = weights_of(model)
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(256, 2000, (2 * STEPS, 4))]
    arguments = partial(hf.TrainingArguments, "out" if REPLICA else "stock-out", fp16=True, max_steps=STEPS)
    options = {"per_device_train_batch_size": 1, "train_sampling_strategy": "sequential"}
    options |= {"optim": "adamw_torch"} if "without_fused" in NAME else {}

    class Scales(hf.TrainerCallback):
        def on_step_end(self, args, state, control, **unused):
            updated(state.global_step, trainer.accelerator.scaler)

    kind = fault_tolerant(hf.Trainer) if REPLICA else hf.Trainer
    trainer = kind(model, arguments(**options), train_dataset=rows, callbacks=[Scales])
    trainer.accelerator.scaler.set_growth_interval(2)
    trainer.train()
    return weights_of(model) - first


if __name__ == "__main__":
    torch.manual_seed(0)
    change = lora() if "lora" in NAME else fsdp()
    if os.environ["RANK"] == "0":
        torch.save(change, f"{REPLICA or 'stock'}.pt")
