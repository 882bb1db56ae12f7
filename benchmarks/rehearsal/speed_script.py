"""Trains three models for a few steps, with and without FSDP2, and prints the CPU time of a step.

``speed.py`` runs it once for each way to skip the computation, which is its argument.
"""

import contextlib
import gc
import os
import sys
import time
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
import transformers
from torch._subclasses import FakeTensorMode
from torch.distributed._tools import fake_collectives  # noqa: F401  (it gives collectives meta kernels)
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.fsdp._fully_shard import _fsdp_collectives
from torch.distributed.fsdp._fully_shard._fsdp_param_group import FSDPParamGroup
from torch.testing._internal.distributed.fake_pg import FakeStore

DEVICES = {"mock": "cuda", "meta": "meta", "fake": "cpu", "tiny": "cpu"}
RANKS = 8
STEPS = 4  # The first fills the caches, and is not timed.
MICROBATCHES = 2
LAYERS = 8
_library: Any = transformers
Trained = tuple[Any, list[torch.nn.Module], dict[str, torch.Tensor]]  # a model, its blocks and a microbatch


def _decoder(family: str, tiny: bool, **options: int) -> Trained:
    """Return ``LAYERS`` layers with the widths that Llama 3 8B and Mixtral 8x7B share."""
    width, heads, words, length = (16, 8, 64, 8) if tiny else (4096, 32, 32000, 2048)
    options |= {"hidden_size": width, "intermediate_size": 7 * width // 2, "vocab_size": words}
    options |= {"num_attention_heads": heads, "num_key_value_heads": heads // 4, "num_hidden_layers": LAYERS}
    config = _library.AutoConfig.for_model(family, use_cache=False, **options)
    model = _library.AutoModelForCausalLM.from_config(config)
    tokens = torch.randint(0, words, (4, length))
    # Without a mask, transformers would read the positions, which the meta device does not have.
    batch = {"input_ids": tokens, "labels": tokens, "attention_mask": torch.zeros(4, 1, length, length)}
    return model, list(model.model.layers), batch


def llama(tiny: bool) -> Trained:
    return _decoder("llama", tiny)


def mixtral(tiny: bool) -> Trained:
    return _decoder("mixtral", tiny, num_local_experts=8, num_experts_per_tok=2)


def resnet(tiny: bool) -> Trained:
    width, images, side = (8, 2, 8) if tiny else (64, 64, 224)
    sizes = [4 * width << stage for stage in range(4)]
    config = _library.ResNetConfig(embedding_size=width, hidden_sizes=sizes, num_labels=1000)
    model = _library.ResNetForImageClassification(config)
    blocks = [block for stage in model.resnet.encoder.stages for block in stage.layers]
    batch = {"pixel_values": torch.randn(images, 3, side, side), "labels": torch.randint(0, 1000, (images,))}
    return model, blocks, batch


def step_seconds(trained: Trained, mesh: DeviceMesh | None) -> float:
    model, blocks, batch = trained
    for module in (*blocks, model) if mesh else ():
        fully_shard(module, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), foreach=True)
    times = []
    for _ in range(STEPS):
        began = time.process_time()
        for _ in range(MICROBATCHES):
            model(**batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        times.append(time.process_time() - began)
    return min(times[1:])


def main(way: str) -> None:
    torch.set_num_threads(1)
    torch.set_default_dtype(torch.bfloat16)
    if way == "mock" and "RANK" in os.environ:
        dist.init_process_group("nccl")
    elif way == "mock":  # This rank stands for all, as it does with the fake group.
        os.environ["FTHSDP_REAL_RANKS"] = "0"
        dist.init_process_group("nccl", rank=0, world_size=RANKS, store=dist.HashStore())
    else:
        dist.init_process_group("fake", rank=0, world_size=RANKS, store=FakeStore())
    if way == "meta":  # FSDP2 refuses this device, and needs a module with its streams.
        vars(torch)["meta"] = SimpleNamespace(**vars(torch.cpu) | {"current_device": lambda: None})
        FSDPParamGroup._validate_no_meta_params = lambda self: None  # type: ignore[method-assign]
        vars(_fsdp_collectives)["record_grad_output_stream"] = lambda buffer, stream: None
    mesh = init_device_mesh(DEVICES[way], (RANKS,))
    for build in (llama, resnet, mixtral):
        for sharded in (False, True):
            with FakeTensorMode(allow_non_fake_inputs=True) if way == "fake" else contextlib.nullcontext():
                with torch.device(DEVICES[way]):
                    trained = build(way == "tiny")
                seconds = step_seconds(trained, mesh if sharded else None)
            print(f"step of {build.__name__}{' with FSDP2' * sharded}: {seconds}", flush=True)
            del trained
            gc.collect()


if __name__ == "__main__":
    main(sys.argv[1])
