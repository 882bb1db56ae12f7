"""Lets torchtitan run on CPUs. Import it before the rest of torchtitan.

It supplies what torchtitan asks of a GPU, attention with a backward pass, and text that needs no download.
"""

import os

os.environ |= {"TORCHDYNAMO_DISABLE": "1", "HF_HUB_OFFLINE": "1"}

import sys
from dataclasses import dataclass
from importlib.metadata import version
from pydoc_data.topics import topics
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from torch.nn.attention.flex_attention import AuxOutput, create_mask
from torch.nn.functional import scaled_dot_product_attention
from torchtitan.tools import utils

RELEASE = version("torchtitan").rpartition(".")[0]


def _nothing(*args: object) -> None:
    """A CPU has no cache, memory statistics or queue."""


utils.device_type = "cpu"
utils.get_local_device = lambda: torch.device("cpu")
utils.get_peak_flops = lambda name: 1e12
utils.device_module = SimpleNamespace(
    **dict.fromkeys(("set_device", "synchronize", "empty_cache", "reset_peak_memory_stats"), _nothing),
    current_device=lambda: 0,
    get_device_name=lambda device: "CPU",
    get_device_properties=lambda device: SimpleNamespace(total_memory=1 << 34),
    memory_stats=lambda device: {},
)
if RELEASE == "0.5":  # it imports GPU kernels and a remote storage that the libraries of .ci/titan lack
    from torchtitan.models.common import attn_gym

    _LATER = "ChunkGdnWarpdrivePacked ChunkKdaWarpdrive StateCheckpoints copy_replay_tails paged_mla_decode"
    vars(attn_gym).update({name: type(name, (attn_gym._MissingKernel,), {}) for name in _LATER.split()})
    sys.modules["torch_checkpointing.storage.fsspec_storage"] = SimpleNamespace(FsspecStorageConfig=None)

from torchtitan.components.tokenizer import BaseTokenizer  # noqa: E402


def dense_attention(q: Tensor, k: Tensor, v: Tensor, **options: Any) -> tuple[Tensor, AuxOutput]:
    """FlexAttention has no backward pass on CPUs. This is the same attention with a dense mask."""
    assert options["score_mod"] is None
    blocks = options["block_mask"]
    if not hasattr(blocks, "dense"):
        with torch.utils._python_dispatch._disable_current_modes():  # not a part of what is recomputed
            blocks.dense = create_mask(blocks.mask_mod, len(q), 1, q.size(2), k.size(2), "cpu")
    kept = {name: options[name] for name in ("scale", "enable_gqa")}
    extra = AuxOutput()
    if any(options.get("return_aux") or ()):  # for attention sinks and QK-clip
        keys = k.repeat_interleave(q.size(1) // k.size(1), 1)
        scores = (q @ keys.mT * (kept["scale"] or q.size(-1) ** -0.5)).masked_fill(~blocks.dense, -1e30)
        extra = AuxOutput(scores.logsumexp(-1), scores.amax(-1))
    return scaled_dot_product_attention(q, k, v, blocks.dense, **kept), extra


class ByteTokenizer(BaseTokenizer):
    @dataclass(kw_only=True, slots=True)
    class Config(BaseTokenizer.Config):
        pass

    def __init__(self, config: Config, tokenizer_path: str) -> None:
        super().__init__()

    def encode(self, text: str, **unused: bool) -> list[int]:
        return [256, *text.encode(), 257]

    def decode(self, tokens: list[int]) -> str:
        return bytes(token for token in tokens if token < 256).decode(errors="replace")

    def get_vocab_size(self) -> int:
        return 258


TEXTS = [part for topic in topics.values() for part in topic.split("\n\n")]
