"""``stock.py`` as docs/frameworks.md converts it."""

from transformers import Trainer

from fthsdp.huggingface import fault_tolerant
from tests.jobs.ordinary.finetuning.parts import main

if __name__ == "__main__":
    main(fault_tolerant(Trainer))
