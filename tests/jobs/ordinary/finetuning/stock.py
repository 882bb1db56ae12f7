"""The fine-tuning of ``parts.py`` with the stock Trainer of transformers."""

from transformers import Trainer

from tests.jobs.ordinary.finetuning.parts import main

if __name__ == "__main__":
    main(Trainer)
