"""Prepares public programs for a rehearsal without a network, and runs ``fthsdp run`` on them.

The programs come from git clones in one folder, named as ``OWNER/NAME``. Their data and tokenizers are made
up. Their files stay unchanged, except for the type of one option that Python 3.14 rejects.
"""

import base64
import itertools
import json
import multiprocessing
import os
import pickle
import struct
import subprocess
import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np

ROOT = Path(__file__).resolve().parents[2]
LLAMA3_TOKENS = 128_000  # without the special ones
UNUSED = ("*.png", "*.jpg", "*.gif", "*.pdf", "*.ipynb", "*c4_test/data.json", "*wikitext-2/*")
TEXT = "some words " * 500
OFFLINE = {"HF_HUB_OFFLINE": "1", "HF_DATASETS_OFFLINE": "1", "WANDB_MODE": "disabled"}


def check_out(clones: Path, source: str, folder: Path) -> None:
    """Write the files of ``OWNER/NAME@COMMIT [PATH ...]`` to a folder, with the data that they need."""
    repository, commit, *paths = source.replace("@", " ").split()
    if not (clones / repository).exists():
        sys.exit(f"{clones / repository} is missing: clone github.com/{repository} there")
    command = ["git", "-C", str(clones / repository), "archive", commit, *paths]
    command += [f":!{pattern}" for pattern in UNUSED]
    archive = subprocess.run(command, capture_output=True, check=True)
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    if write_data := DATA.get(repository):
        write_data(folder)


def _vocabulary(size: int) -> dict[bytes, int]:
    """Return the tokens of a tokenizer for tiktoken: the first strings of one to three bytes."""
    words = (bytes(word) for length in (1, 2, 3) for word in itertools.product(range(256), repeat=length))
    return {word: rank for rank, word in enumerate(itertools.islice(words, size))}


def _write(file: Path, content: bytes) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content)


def _tokens(count: int, vocabulary: int) -> bytes:
    return np.random.default_rng(0).integers(vocabulary, size=count, dtype=np.uint16).tobytes()


def _llama3_tokenizer(folder: Path) -> None:
    lines = (b"%s %d\n" % (base64.b64encode(word), rank) for word, rank in _vocabulary(LLAMA3_TOKENS).items())
    _write(folder / "tokenizer.model", b"".join(lines))


def _torchtitan(folder: Path) -> None:
    _llama3_tokenizer(folder)
    _write(folder / "corpus/train.json", (json.dumps({"text": TEXT}) + "\n").encode() * 1024)
    _word_tokenizer().save_pretrained(folder / "assets/words")  # which later versions read instead
    (folder / "torchtitan/__init__.py").touch()  # or an installed torchtitan would be imported instead
    for options in folder.glob("torchtitan/config_manager.py"):
        options.write_text(options.read_text().replace("type=Union[float, int]", "type=float"))


def _modded_nanogpt(folder: Path) -> None:
    """Write the data, and the program with which the log of the record of 2025-01-04 begins."""
    log = next(folder.glob("records/track_1_short/2025-01-04_SoftCap/*.txt")).read_text()
    (folder / "record.py").write_text(log[: log.index("\n" + "=" * 100)])
    header = np.array([20240520, 1, 1 << 21] + [0] * 253, np.int32).tobytes()
    for split in ("train", "val"):
        _write(folder / f"data/fineweb10B/fineweb_{split}_000000.bin", header + _tokens(1 << 21, 50257))


def _nanochat(folder: Path) -> None:
    names = [
        "bos",
        *(f"{role}_{end}" for role in ("user", "assistant", "python", "output") for end in ("start", "end")),
    ]
    words = _vocabulary(65536 - len(names))
    special = {f"<|{name}|>": len(words) + index for index, name in enumerate(names)}
    encoding = import_module("tiktoken").Encoding(
        "", pat_str=r"\s?\S+", mergeable_ranks=words, special_tokens=special
    )
    _write(folder / "base/tokenizer/tokenizer.pkl", pickle.dumps(encoding))
    torch = import_module("torch")
    torch.save(torch.ones(65536, dtype=torch.int32), folder / "base/tokenizer/token_bytes.pt")
    (folder / "base/base_data").mkdir()
    for shard in range(2):
        file = folder / f"base/base_data/shard_{shard:05}.parquet"
        table = import_module("pyarrow").table({"text": [TEXT] * 512})
        import_module("pyarrow.parquet").write_table(table, file, 64)  # a rank without a row group spins


def _word_tokenizer() -> Any:
    tokenizers = import_module("tokenizers")
    vocabulary = {"end": 0, "some": 1, "words": 2}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "end"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    return import_module("transformers").PreTrainedTokenizerFast(tokenizer_object=words, eos_token="end")


def _torchtune(folder: Path) -> None:
    """Write instructions, a tokenizer, and a checkpoint of Llama 3.2 3B as a sparse file of zeros."""
    _llama3_tokenizer(folder)
    example = {"instruction": "some words", "input": "", "output": TEXT[:400]}
    _write(folder / "corpus/train.json", (json.dumps(example) + "\n").encode() * 512)
    transformers = import_module("transformers")
    config = transformers.LlamaConfig(
        vocab_size=128_256,
        hidden_size=3072,
        intermediate_size=8192,
        num_hidden_layers=28,
        num_attention_heads=24,
        num_key_value_heads=8,
    )
    config.save_pretrained(folder / "model")
    with import_module("torch").device("meta"):
        weights = transformers.LlamaModel(config).state_dict(prefix="model.")
    header = {}
    end = 0
    for name, weight in weights.items():
        start, end = end, end + 2 * weight.numel()
        header[name] = {"dtype": "BF16", "shape": weight.shape, "data_offsets": [start, end]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)  # aligns the tensors, so that they are mapped and not copied
    _write(folder / "model/model.safetensors", struct.pack("<Q", len(text)) + text)
    os.truncate(folder / "model/model.safetensors", 8 + len(text) + end)


DATA = {
    "pytorch/torchtitan": _torchtitan,
    "pytorch/torchtune": _torchtune,
    "karpathy/nanochat": _nanochat,
    "KellerJordan/modded-nanogpt": _modded_nanogpt,
}


def rehearse(arguments: Sequence[str], folder: Path, log: Path, variables: Mapping[str, str]) -> int:
    """Run ``fthsdp run`` in ``folder``, and return its exit status. A fork saves the import of torch."""
    for module in ("emulator.gpu.installation", "emulator.dry_run.launch", "fthsdp.commands.run"):
        import_module(module)

    def command() -> None:
        os.chdir(folder)
        os.environ.update({**OFFLINE, "HF_HOME": str(folder / "huggingface"), **variables})
        sys.path.insert(0, str(folder))
        descriptor = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND)
        for standard in (1, 2):
            os.dup2(descriptor, standard)
        import_module("fthsdp.cli").main(["run", *arguments])

    sys.stdout.flush()
    process = multiprocessing.get_context("fork").Process(target=command)
    process.start()
    process.join()
    return process.exitcode or 0
