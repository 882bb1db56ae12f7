"""Trains every family of causal language models in transformers for two steps on a mock GPU.

    python -m benchmarks.rehearsal.model_families [--write] [FAMILY ...]

Each is loaded from its default config alone, cut to a few layers. ``--write`` updates their rows in
``model_families.md``.
"""

import argparse
import gc
import multiprocessing
import tempfile
import traceback
from collections.abc import Iterator, Sequence
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

import torch

from emulator.dry_run.hugging_face import adapt_hugging_face
from emulator.gpu import install
from emulator.gpu.machine import Machine
from emulator.gpu.models import GIB
from emulator.gpu.own_errors import own_error

PAGE = Path(__file__).with_suffix(".md")
FAMILY_S = 900  # only against a hang: the slowest families take minutes on a busy machine
TOKENS = 256
DEPTHS = "num_hidden_layers num_layers n_layer n_layers decoder_layers encoder_layers depth".split()
NO_AUTOCAST = ("dbrx", "xmod")  # Under it they mix types, which CUDA's kernels refuse.
INDEXER = {
    "indexer_n_heads": 4,
    "indexer_kv_heads": 1,
    "indexer_head_dim": 256,
    "indexer_budget": 64,
    "indexer_compress_ratio": 4,
}
# The default configs of these families lack a value, or describe no model that can train.
SETTINGS: dict[str, dict[str, Any]] = {
    "blenderbot": {"max_position_embeddings": TOKENS},
    "cohere_compass_text": {
        "rope_parameters": {"full_attention": {"rope_type": "default", "rope_theta": 1e4}}
    },
    "dbrx": {"d_model": 6144, "attn_config": {"rope_theta": 5e5, "clip_qkv": 8}},
    "deepseek_v2": {"num_experts_per_tok": 6, "moe_intermediate_size": 1408},
    "dots1": {"n_shared_experts": 2, "n_routed_experts": 128, "num_experts_per_tok": 6},
    "gemma3n": {"text_config": {"num_kv_shared_layers": 0}},
    "gemma3n_text": {"num_kv_shared_layers": 0},
    **{family: {"head_dim": 128} for family in ("hunyuan_v1_dense", "hunyuan_v1_moe", "ministral")},
    "lfm2_moe": {"num_hidden_layers": 3, "layer_types": ["conv", "full_attention", "conv"]},
    "nemotron": {"num_key_value_heads": 8},
    "qwen4_exp": {"text_config": INDEXER},
    "qwen4_exp_text": INDEXER,
    "reformer": {"is_decoder": True, "axial_pos_shape": [16, 16], "num_hidden_layers": 6},
    "xmod": {"default_language": "en_XX"},
    "zamba": {"num_hidden_layers": 8},
}


class Outcome(NamedTuple):
    """Holds one family's ``result``: "answered", "refused" by the mock, or "failed" in transformers."""

    family: str
    result: str
    detail: str


def shorten(config: Any) -> None:
    """Keep two layers, or as many as it takes to have one of each kind, such as one with experts."""
    values = vars(config)
    for name in DEPTHS:
        if isinstance(depth := values.get(name), int) and depth > 2:
            lists = {k: v for k, v in values.items() if isinstance(v, list | tuple) and len(v) == depth}
            firsts = [v.index(kind) for v in lists.values() for kind in v if isinstance(kind, str)]
            values[name] = 1 + max(1, values.get("first_k_dense_replace") or 0, *firsts)
            values.update({key: value[: values[name]] for key, value in lists.items()})
    for part in values.values():
        if hasattr(part, "model_type"):
            shorten(part)


def train(family: str) -> str:
    """Train a family, and return its cells of the table."""
    transformers = import_module("transformers")
    config = transformers.AutoConfig.for_model(family, **SETTINGS.get(family, {}))
    if "num_hidden_layers" not in SETTINGS.get(family, {}):
        shorten(config)
    with tempfile.TemporaryDirectory() as folder:
        config.to_json_file(Path(folder, "config.json"))
        model = transformers.AutoModelForCausalLM.from_pretrained(folder, config=config, dtype=torch.bfloat16)
    optimizer = torch.optim.AdamW(model.cuda().train().parameters(), fused=True)
    tokens = torch.randint(10, 100, (1, TOKENS)).cuda()
    for _ in range(2):
        with torch.autocast("cuda", torch.bfloat16, enabled=family not in NO_AUTOCAST):
            loss = model(input_ids=tokens, labels=tokens, use_cache=False).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return (
        f"{model.num_parameters() / 1e6:,.0f} M parameters, {torch.cuda.max_memory_allocated() / GIB:.1f} GiB"
    )


def _report(machine: Machine, family: str, connection: Connection) -> None:
    try:
        detail = train(family)
        assert len(machine.recorder.take("", 0).steps) == 2 and not machine.races
        connection.send(("answered", detail))
    except Exception as error:
        traceback.print_exc()
        own = own_error(machine, error)
        text = own or f"{type(error).__name__}: {error}"
        connection.send(("refused" if own else "failed", " ".join(text.split())[:160].replace("|", "or")))


def outcomes(machine: Machine, families: Sequence[str] = ()) -> Iterator[Outcome]:
    """Train each family, or all, in a fork of this process."""
    torch.set_num_threads(1)
    machine.memory_errors = 0
    adapt_hugging_face(machine)
    import_module("transformers").logging.disable_progress_bar()
    import_module("transformers.models.llama.modeling_llama")  # and so the modules that all of them need
    listed = import_module("transformers.models.auto.modeling_auto").MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
    gc.freeze()
    for family in families or listed:
        near, far = multiprocessing.Pipe()
        process = multiprocessing.get_context("fork").Process(target=_report, args=(machine, family, far))
        process.start()
        process.join(FAMILY_S)
        process.kill()
        yield Outcome(family, *(near.recv() if near.poll() else ("lost", f"exit status {process.exitcode}")))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--write", action="store_true")
    parser.add_argument("families", nargs="*", metavar="FAMILY")
    options = parser.parse_args()
    head, marker, old = PAGE.read_text().partition("<!-- families -->")
    kept = [line for line in old.splitlines() if line.startswith("| ")][1:] if options.families else []
    by_family = {row.split()[1]: row for row in kept}
    for outcome in outcomes(install("h100"), options.families):
        by_family[outcome.family] = f"| {' | '.join(outcome)} |"
        print(by_family[outcome.family], flush=True)
    rows = sorted(by_family.values())
    answered = sum("| answered |" in row for row in rows)
    versions = f"transformers {import_module('transformers').__version__} and torch {torch.__version__}"
    print(total := f"With {versions}, {answered} of {len(rows)} families get an answer.")
    if options.write:
        table = ["| family | result | size and peak, or error |", "|---|---|---|", *rows]
        PAGE.write_text("\n".join([head + marker, total, "", *table, "<!-- end -->", ""]))


if __name__ == "__main__":
    main()
