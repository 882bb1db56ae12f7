"""An ordinary program of transformers' own Trainer: a Llama of 1.2 billion parameters in bfloat16."""

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

config = LlamaConfig(
    vocab_size=128256, hidden_size=2048, intermediate_size=8192, num_hidden_layers=16, num_attention_heads=32,
    num_key_value_heads=8, tie_word_embeddings=True,
)  # fmt: skip
arguments = TrainingArguments(
    max_steps=3, per_device_train_batch_size=2, bf16=True, tf32=True, logging_steps=1, save_strategy="no",
    dataloader_num_workers=1, disable_tqdm=True,
)  # fmt: skip
data = [{"input_ids": row, "labels": row} for row in torch.randint(config.vocab_size, (256, 2048))]
Trainer(LlamaForCausalLM(config), arguments, train_dataset=data).train()
