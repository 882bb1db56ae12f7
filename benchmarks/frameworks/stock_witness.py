"""Runs another project's training script as it is, or with one line changed, and watches. See ``stock.py``.

python stock_witness.py stock|undisturbed|killed SCRIPT [ARGUMENT...]
"""

import json
import os
import re
import runpy
import signal
import sys
import zlib
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import torch
import transformers
from transformers import trainer, trainer_pt_utils

RUN, SCRIPT, *ARGUMENTS = sys.argv[1:]
THE_LINE = re.compile(r"(?<=trainer = )\w*Trainer(?=\()")


class Witness(transformers.TrainerCallback):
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
    """Return the class that the changed line makes. The job waits for its killed replica."""
    from fthsdp.huggingface import fault_tolerant

    timeouts = {"chunk": 120, "round": 400, "seal": 200, "close": 600, "lease": 500}  # for a busy machine
    return fault_tolerant(kind, save_last=False, config={"min_replicas": 2, "timeouts": timeouts})


def checksum(predictions: Any, references: Any, **options: Any) -> dict[str, float]:
    """Stands for every metric. It changes with any prediction, which a score need not.

    The keys are those that run_ner.py reads. The other scripts take any.
    """
    value = float(zlib.crc32(str([list(predictions), list(references)]).encode()))
    return {f"overall_{name}": value for name in ("precision", "recall", "f1", "accuracy")}


def remove_downloads_and_chance() -> None:
    """Replace the two packages that download code or data for a metric, and seed ``group_by_length``."""
    evaluate = Mock(__spec__=ModuleSpec("evaluate", None), **{"load.return_value.compute": checksum})
    nltk = Mock(__spec__=ModuleSpec("nltk", None), sent_tokenize=str.splitlines)
    sys.modules.update({"evaluate": evaluate, "nltk": nltk, "nltk.translate.bleu_score": Mock()})
    grouped = trainer_pt_utils.get_length_grouped_indices
    trainer_pt_utils.get_length_grouped_indices = lambda lengths, size, **unused: grouped(
        lengths, size, generator=torch.Generator().manual_seed(0)
    )


def main() -> None:
    remove_downloads_and_chance()
    trainer.DEFAULT_CALLBACKS.append(Witness)
    source, lines = THE_LINE.subn(r"\g<0>" if RUN == "stock" else r"adapted(\g<0>)", Path(SCRIPT).read_text())
    assert lines == 1, f"{SCRIPT} makes a trainer in {lines} lines"
    sys.argv[1:] = ARGUMENTS
    transformers.set_seed(0)  # TRL's script makes the model's new head before anything is seeded
    if "llamafactory" in Path(SCRIPT).parts:  # its line is in a module, which the package's command calls
        from llamafactory.train import tuner
        from llamafactory.train.sft import workflow

        workflow.adapted = adapted
        exec(source, vars(workflow))
        tuner.run_sft = workflow.run_sft
        tuner.run_exp()
    else:
        copy = Path(f"script-{os.getpid()}.py")
        copy.write_text(source)
        runpy.run_path(str(copy), {"adapted": adapted}, "__main__")


if __name__ == "__main__":
    main()
