"""Under Hugging Face's Trainer, a shuffled stream resumes from its state."""

import json
import subprocess
import sys

import pytest

SCRIPT = """
import json, sys
import datasets, torch, transformers
from fthsdp.huggingface import fault_tolerant

class Counts(torch.nn.Embedding):
    def forward(self, row):
        return {"loss": -super().forward(row).sum()}

reads = []
stream = datasets.Dataset.from_dict({"row": range(8000)}).to_iterable_dataset(8)
stream = stream.map(lambda row: reads.append(0) or row).shuffle(seed=1, buffer_size=50)
model = Counts.from_pretrained(torch.zeros(8000, 1), freeze=False)
args = transformers.TrainingArguments(
    "out", max_steps=int(sys.argv[1]), per_device_train_batch_size=32, optim="sgd", learning_rate=1,
    lr_scheduler_type="constant", max_grad_norm=0, save_strategy="no", disable_tqdm=True,
)
fault_tolerant(transformers.Trainer)(model=model, args=args, train_dataset=stream).train()
with open("result.json", "w") as file:
    json.dump([len(reads), model.weight.flatten().round().tolist()], file)
"""


@pytest.mark.slow
def test_a_resumed_trainer_reads_few_rows_again_and_trains_none_twice(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    for steps in ("102", "110"):
        launch = [sys.executable, "-m", "ftruntime.launch", "--replicas", "1", "--", "train.py", steps]
        subprocess.run(launch, cwd=tmp_path, check=True, timeout=200)
    reads, counts = json.loads((tmp_path / "result.json").read_text())
    assert reads < 1500 and set(counts) == {0, 1} and sum(counts) == 110 * 32
