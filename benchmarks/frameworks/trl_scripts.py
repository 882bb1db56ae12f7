"""Runs one of TRL's own scripts with one line changed, and compares it with the unchanged script.

    python -m benchmarks.frameworks.trl_scripts sft                 two replicas of two ranks, and four ranks
    python -m benchmarks.frameworks.trl_scripts dpo --crashtest     also the crash test
    python -m benchmarks.frameworks.trl_scripts sft --use_peft --lora_dropout 0

Other flags go to the script. The model is a tiny Llama, and the text is that of Python's help. The error
is the distance between the two exported models, relative to the distance that the stock run has moved.
It runs on CPUs, because TRL's loss is 0 on mock GPUs.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
from importlib.util import find_spec
from pathlib import Path
from pydoc_data.topics import topics

import torch
from safetensors.torch import load_file

from benchmarks.frameworks.crashes import FTHSDP, crash_test

FLAGS = (
    "--model_name_or_path model --dataset_name data --dtype float32 --bf16 false --max_steps 12 "
    "--per_device_train_batch_size 2 --learning_rate 0.01 --train_sampling_strategy sequential "
    "--max_length 32 --report_to none "
    "--save_steps 3 --logging_steps 2 --disable_tqdm true --activation_checkpointing false --output_dir"
).split()


def write_inputs(folder: Path, kind: str) -> None:
    """Write the model, its tokenizer, the data, and TRL's script before and after the change."""
    from tokenizers import ByteLevelBPETokenizer
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    texts = [part[: 20 + len(part) % 40] for part in topics["types"].split("\n\n") if len(part) > 60][:96]
    pairs = [{"prompt": text[:10], "chosen": text[10:], "rejected": text[:9:-1]} for text in texts]
    (folder / "data").mkdir()
    rows = [{"text": text} for text in texts] if kind == "sft" else pairs
    (folder / "data" / "train.jsonl").write_text("\n".join(map(json.dumps, rows)))
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(texts, 257, special_tokens=["</s>"], show_progress=False)
    PreTrainedTokenizerFast(tokenizer_object=tokenizer._tokenizer, eos_token="</s>").save_pretrained(
        folder / "model"
    )
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    LlamaForCausalLM(LlamaConfig(vocab_size=257, **sizes)).save_pretrained(folder / "model")
    stock = Path(find_spec("trl").origin).with_name("scripts").joinpath(f"{kind}.py").read_text()
    changed, count = re.subn(r"trainer = (\w+Trainer)\(", r"trainer = fault_tolerant(\1)(", stock)
    assert count == 1
    (folder / "stock.py").write_text(stock)
    (folder / "tolerant.py").write_text("from fthsdp.huggingface import fault_tolerant\n" + changed)


def weights(folder: Path) -> torch.Tensor:
    (file,) = folder.glob("*.safetensors")
    tensors = sorted(load_file(file).items())  # of LoRA's, only those that begin at 0 show that it trained
    return torch.cat([tensor.flatten() for name, tensor in tensors if "lora_A" not in name])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("kind", choices=["sft", "dpo"])
    parser.add_argument("--crashtest", action="store_true")
    parser.add_argument("--folder", type=Path, help="keep the runs here, and skip those that are there")
    given, more = parser.parse_known_args()
    with tempfile.TemporaryDirectory() as temporary:
        folder = given.folder or Path(temporary)
        if not (folder / "tolerant.py").exists():
            folder.mkdir(parents=True, exist_ok=True)
            write_inputs(folder, given.kind)
        os.environ |= {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "HF_DATASETS_CACHE": "cache"}
        flags = [*more, "--use_cpu", "true", *FLAGS]
        stock = [
            sys.executable,
            *"-m torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node 4".split(),
        ]
        launch = [*FTHSDP, *"launch --replicas 2 --ranks 2 --".split()]
        for name, start in (("stock", stock), ("tolerant", launch)):
            if not any((folder / name).glob("*.safetensors")):
                subprocess.run([*start, f"{name}.py", *flags, name], cwd=folder, check=True)
        expected = weights(folder / "stock")
        initial = 0 if "--use_peft" in more else weights(folder / "model")
        difference = weights(folder / "tolerant") - expected
        error = float(difference.norm() / (expected - initial).norm())
        print(f"{given.kind}: one line changed and one import added; error {error:.1e}", flush=True)
        print(f"a weight differs by {difference.abs().max():.1e} at most", flush=True)
        if given.crashtest:
            crash_test(folder, ["tolerant.py", *flags, "crashed"])
    return int(not error < 1e-3)


if __name__ == "__main__":
    sys.exit(main())
