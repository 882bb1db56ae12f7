"""A Hugging Face fine-tuning: bfloat16 weights, checkpointing, varying lengths, accumulation, TensorBoard."""

import argparse
from pydoc_data.topics import topics

import torch
import transformers as hf
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import Dataset

from tests.jobs.ordinary import witness


class Paragraphs(Dataset):
    def __init__(self):
        self.texts = [part for topic in topics.values() for part in topic.split("\n\n") if len(part) > 8]

    def __len__(self):
        return len(self.texts)

    def __getitem__(self, index):
        witness.read()
        return {"input_ids": torch.tensor(list(self.texts[index].encode()[: 8 + index % 41]))}


def pad(samples):
    tokens = pad_sequence([sample["input_ids"] for sample in samples], batch_first=True)
    return {"input_ids": tokens, "attention_mask": tokens > 0, "labels": tokens.where(tokens > 0, -100)}


def small_llama():
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = hf.LlamaConfig(vocab_size=256, use_cache=False, **sizes)
    return hf.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)


def main(trainer_class):
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=12)
    args = hf.TrainingArguments(
        "output",
        max_steps=parser.parse_args().steps,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        gradient_checkpointing=True,
        learning_rate=1e-3,
        logging_steps=1,
        report_to=["tensorboard"],
        use_cpu=True,
    )
    hf.set_seed(0)
    model = small_llama()
    trainer = trainer_class(model=model, args=args, train_dataset=Paragraphs(), data_collator=pad)

    def watch(embedding, inputs):
        witness.microbatch(trainer.state.global_step, [row[row > 0] for row in inputs[0]])

    model.get_input_embeddings().register_forward_pre_hook(watch)
    trainer.train()
    trainer.save_model("output/final")
