"""torchtitan with fault tolerance: run ``-m fthsdp.titan`` in place of ``-m torchtitan.train``.

torchtitan builds the model, its parallelism, the optimizers and the loader for one replica. The runtime
chooses the samples of each step, sums gradients over replicas and updates (docs/frameworks.md).
"""

import os
import sys
from typing import TYPE_CHECKING

import torch

# On an older torch, this import ends the program with one line, before that of torchtitan fails.
from ftruntime.train import Job  # noqa: F401

from .adapters.versions import check_torchtitan, needs

check_torchtitan()
with needs("torchtitan"):
    import torchtitan.config
    from torchtitan.observability import structured_logger

    if TYPE_CHECKING or hasattr(torchtitan.config, "ConfigLoader"):
        from .adapters.titan_0_4 import FaultTolerantTrainer, parse_arguments
    else:
        from .adapters.titan_0_3 import FaultTolerantTrainer, parse_arguments

    from .adapters.titan_common import output_of

__all__ = ["FaultTolerantTrainer", "main"]


@needs("torchtitan")
def main(arguments: list[str]) -> None:
    """Train with torchtitan's command line. Each replica logs to its own folder in the output folder."""
    config = parse_arguments(arguments)
    output = output_of(config.dump_folder)
    config.dump_folder = os.path.join(output, f"replica-{os.environ.get('FTHSDP_REPLICA', '0')}")
    structured_logger.init_structured_logger(
        source="training", output_dir=config.dump_folder, enable=config.debug.enable_structured_logging
    )
    trainer = FaultTolerantTrainer(config)
    trainer.output_folder = output
    try:
        trainer.train()
    finally:
        trainer.close()
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1:])
