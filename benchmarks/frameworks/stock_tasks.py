"""Fine-tunes a small pretrained model with the stock Trainer, or with one line changed. See ``stock.py``.

    python stock_tasks.py TASK stock|undisturbed|killed

The tasks have the models, collators and trainers of transformers' examples. Their text is Python's help.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import torch
import transformers as hf

TASK, RUN = sys.argv[1:]
# Two epochs, each of two whole steps and a short one whose last round is completed with first samples.
ROWS = 19
ARGUMENTS = {
    "output_dir": RUN,
    "use_cpu": True,
    "num_train_epochs": 2,
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 2,
    "optim": "sgd",  # Adam would hide a wrong scale of the gradient
    "learning_rate": 0.01,
    "logging_steps": 1,
    "save_strategy": "no",
    "report_to": "none",
    "disable_tqdm": True,
}
PARAGRAPHS = [part.split() for part in topics["types"].split("\n\n") if len(part.split()) > 20]
TEXTS = [" ".join(words[: 6 + len(words) % 13]) for words in PARAGRAPHS[:ROWS]]
GPT = "distilbert/distilgpt2"
BERT = "distilbert/distilbert-base-uncased"


class Witness(hf.TrainerCallback):
    """Keeps the first weights and the log. In the run ``killed``, the main replica dies in the third step."""

    def on_train_begin(self, args: Any, state: Any, control: Any, model: Any, **more: Any) -> None:
        for module in model.modules():  # a job draws other random numbers, and says so
            for name in ("p", "dropout"):
                if type(getattr(module, name, None)) is float:
                    setattr(module, name, 0.0)
        if RUN == "stock" and state.is_world_process_zero:
            torch.save(trained(model), "first.pt")

    def on_step_begin(self, args: Any, state: Any, control: Any, **more: Any) -> None:
        if RUN == "killed" and state.global_step == 2 and state.is_world_process_zero:
            if not Path("was-killed").exists():
                Path("was-killed").touch()
                os.kill(os.getpid(), signal.SIGKILL)

    def on_log(self, args: Any, state: Any, control: Any, logs: Any, **more: Any) -> None:
        if state.is_world_process_zero and "grad_norm" in logs:
            with open(f"{RUN}.jsonl", "a") as file:
                print(json.dumps([state.global_step, logs["loss"], logs["grad_norm"]]), file=file)

    def on_train_end(self, args: Any, state: Any, control: Any, model: Any, **more: Any) -> None:
        if state.is_world_process_zero:
            torch.save(trained(model), f"{RUN}.pt")


def trained(model: torch.nn.Module) -> torch.Tensor:
    return torch.cat([param.detach().flatten() for param in model.parameters() if param.requires_grad])


def adapted(kind: type) -> Any:
    """Return the class that the script would use. The job waits for its killed replica."""
    if RUN == "stock":
        return kind
    from fthsdp.huggingface import fault_tolerant

    timeouts = {"chunk": 60, "round": 400, "seal": 100, "close": 600, "lease": 500}  # for a busy machine
    return fault_tolerant(kind, save_last=False, config={"min_replicas": 2, "timeouts": timeouts})


def train(model: Any, rows: Any, collator: Any, kind: type = hf.Trainer, **arguments: Any) -> None:
    args = hf.TrainingArguments(**ARGUMENTS, **arguments)
    adapted(kind)(model, args, collator, rows, callbacks=[Witness]).train()


def language_modelling(kind: type = hf.Trainer, **arguments: Any) -> None:
    tokenizer = hf.AutoTokenizer.from_pretrained(GPT, pad_token="<|endoftext|>")
    collator = hf.DataCollatorForLanguageModeling(tokenizer, mlm=False)
    model = hf.AutoModelForCausalLM.from_pretrained(GPT)
    train(model, [tokenizer(text) for text in TEXTS], collator, kind, **arguments)


def group_by_length() -> None:
    class Seeded(hf.Trainer):
        """Gives the sampler a generator, since a job's global one has other numbers."""

        def _get_train_sampler(self, *given: Any) -> Any:
            sampler = super()._get_train_sampler(*given)
            sampler.generator = torch.Generator().manual_seed(0)
            return sampler

    language_modelling(Seeded, train_sampling_strategy="group_by_length")


def glue(**arguments: Any) -> None:
    tokenizer = hf.AutoTokenizer.from_pretrained(BERT)
    rows = [{**tokenizer(text, padding="max_length", max_length=24, truncation=True)} for text in TEXTS]
    rows = [row | {"label": len(text) % 2} for row, text in zip(rows, TEXTS, strict=True)]
    model = hf.AutoModelForSequenceClassification.from_pretrained(BERT)
    train(model, rows, hf.default_data_collator, **arguments)


def token_classification() -> None:
    tokenizer = hf.AutoTokenizer.from_pretrained(BERT)
    rows = [{**row, "labels": [token % 3 for token in row["input_ids"]]} for row in map(tokenizer, TEXTS)]
    model = hf.AutoModelForTokenClassification.from_pretrained(BERT, num_labels=3)
    train(model, rows, hf.DataCollatorForTokenClassification(tokenizer))


def image_classification() -> None:
    rows = [{"pixel_values": image, "labels": int(image.sum() > 0)} for image in torch.randn(ROWS, 3, 56, 56)]
    train(hf.AutoModelForImageClassification.from_pretrained("facebook/dinov2-small"), rows, None)


def summarisation() -> None:
    tokenizer = hf.AutoTokenizer.from_pretrained("google-t5/t5-small")
    model = hf.AutoModelForSeq2SeqLM.from_pretrained("google-t5/t5-small")
    rows = [tokenizer(f"summarize: {text}", text_target=text[: len(text) // 2]) for text in TEXTS]

    def note_summaries(result: Any) -> dict[str, float]:
        if trainer.is_world_process_zero():
            Path(f"{RUN}.generated").write_text(str(result.predictions.clip(min=0).tolist()))
        return {}

    generating = {"predict_with_generate": True, "generation_max_length": 8, "eval_strategy": "epoch"}
    args = hf.Seq2SeqTrainingArguments(**ARGUMENTS, **generating)
    collator = hf.DataCollatorForSeq2Seq(tokenizer, model)
    trainer = adapted(hf.Seq2SeqTrainer)(
        model, args, collator, rows, rows[:4], compute_metrics=note_summaries, callbacks=[Witness]
    )
    trainer.train()


def reward() -> None:
    from datasets import Dataset
    from trl import RewardConfig, RewardTrainer

    tokenizer = hf.AutoTokenizer.from_pretrained(GPT, pad_token="<|endoftext|>")
    model = hf.AutoModelForSequenceClassification.from_pretrained(GPT, num_labels=1)
    rows = Dataset.from_list([{"chosen": text, "rejected": " ".join(text.split()[::-1])} for text in TEXTS])
    args = RewardConfig(**ARGUMENTS, bf16=False)
    adapted(RewardTrainer)(model, args, None, rows, processing_class=tokenizer, callbacks=[Witness]).train()


def llama_factory() -> None:
    from llamafactory.train.sft import workflow
    from llamafactory.train.tuner import run_exp

    workflow.CustomSeq2SeqTrainer = adapted(workflow.CustomSeq2SeqTrainer)
    data = Path(f"data-{os.getpid()}")
    data.mkdir()
    rows = [{"instruction": text[:20], "input": "", "output": text[20:]} for text in TEXTS]
    (data / "help.json").write_text(json.dumps(rows))
    (data / "dataset_info.json").write_text(json.dumps({"help": {"file_name": "help.json"}}))
    own = {"model_name_or_path": GPT, "dataset": "help", "dataset_dir": str(data), "template": "default"}
    lora = {"stage": "sft", "do_train": True, "finetuning_type": "lora", "lora_target": "c_attn"}
    run_exp(ARGUMENTS | own | lora, [Witness()])


TASKS: dict[str, Callable[[], None]] = {
    "language-modelling": language_modelling,
    "glue": glue,
    "summarisation": summarisation,
    "token-classification": token_classification,
    "image-classification": image_classification,
    "reward": reward,
    "group-by-length": group_by_length,
    "compile": lambda: glue(torch_compile=True),
    "llama-factory": llama_factory,
}
hf.set_seed(0)
TASKS[TASK]()
