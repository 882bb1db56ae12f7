"""Fine-tunes a causal language model from the Hugging Face hub with LoRA, under FSDP2.

pip install transformers peft datasets
fthsdp launch --replicas 2 --ranks 2 -- examples/lora.py
"""

import argparse
from pathlib import Path
from pydoc_data.topics import topics

import torch
from datasets import Dataset
from peft import LoraConfig, get_peft_model
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer, DataCollatorForLanguageModeling, get_scheduler

from fthsdp import Trainer, replica_mesh

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--model", default="distilbert/distilgpt2", help="a name on the hub, or a folder")
parser.add_argument("--text", type=Path, help="default: the language reference that comes with Python")
parser.add_argument("--out", type=Path, default=Path("adapter"))
for name, default in {"steps": 100, "batch": 4, "length": 64, "export-every": 50}.items():
    parser.add_argument(f"--{name}", type=int, default=default, help=f"default: {default}")
args = parser.parse_args()

torch.manual_seed(0)
mesh = replica_mesh()
tokenizer = AutoTokenizer.from_pretrained(args.model)
tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
text = args.text.read_text(encoding="utf-8") if args.text else "\n\n".join(topics.values())
paragraphs = Dataset.from_dict({"text": [part for part in text.split("\n\n") if len(part) > 40]})
paragraphs.set_transform(lambda rows: tokenizer(rows["text"], truncation=True, max_length=args.length))
collate = DataCollatorForLanguageModeling(tokenizer, mlm=False)
loader = DataLoader(paragraphs, batch_size=args.batch, shuffle=True, collate_fn=collate)

base = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32, use_cache=False)
model = get_peft_model(base, LoraConfig(task_type="CAUSAL_LM", r=8, lora_dropout=0.05)).train()
for block in [module for module in model.modules() if type(module).__name__ in base._no_split_modules]:
    fully_shard(block, mesh=mesh)
fully_shard(model, mesh=mesh)
optimizer = torch.optim.AdamW([param for param in model.parameters() if param.requires_grad], lr=1e-3)
scheduler = get_scheduler("cosine", optimizer, args.steps // 10, args.steps)


def log(update):
    if update.is_main:
        print(f"step {update.step}: loss {update.loss:.4f} over {update.weight:.0f} tokens", flush=True)


def export(writes):
    """All ranks of a replica gather the adapter, and one writes it."""
    state = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True, cpu_offload=True))
    if writes:
        model.save_pretrained(args.out, state_dict=state, save_embedding_layers=False)


job = Trainer(model, optimizer, data=loader, scheduler=scheduler, max_norm=1.0, after_update=log)
for step in job.steps(until=args.steps):
    if step.number and step.due(every=args.export_every):
        with job.pause():
            export(writes=mesh.get_rank() == 0)
    for batch in step:
        step.backward(model(**batch).loss, weight=(batch["labels"][:, 1:] != -100).sum())
export(writes=job.is_main)
