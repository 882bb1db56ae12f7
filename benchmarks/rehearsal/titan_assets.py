"""A tokenizer and a corpus in the files that torchtitan reads, made of the text of Python's ``help``."""

from __future__ import annotations

import json
from pathlib import Path
from pydoc_data.topics import topics

from tokenizers import ByteLevelBPETokenizer

DOCUMENTS = 100_000  # at least one for each of 98,304 ranks


def write_assets(folder: Path) -> list[str]:
    """Write the tokenizer and the corpus, and return the flags with which torchtitan uses them."""
    texts = [part for topic in topics.values() for part in topic.split("\n\n") if len(part) > 200]
    (folder / "data").mkdir(parents=True, exist_ok=True)
    lines = (json.dumps({"text": texts[index % len(texts)][:200]}) for index in range(DOCUMENTS))
    (folder / "data" / "train.json").write_text("\n".join(lines))
    tokenizer, special = ByteLevelBPETokenizer(), {"bos_token": "<s>", "eos_token": "</s>"}
    tokenizer.train_from_iterator(texts, 300, special_tokens=list(special.values()), show_progress=False)
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps(special))
    return [
        f"--hf_assets_path={folder}",
        "--dataloader.dataset=c4_test",
        f"--dataloader.dataset_path={folder / 'data'}",
    ]
