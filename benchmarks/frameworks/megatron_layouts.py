"""Compares ``MegatronJob`` with Megatron-Core's own training step, and runs the conformance suite on it.

    fthsdp run --mock-gpu h100:2 -- -m benchmarks.frameworks.megatron_layouts "--tp 2" "--pp 2 --float32"

Each argument holds flags of examples/megatron_gpt.py. The error is the distance between the two results,
relative to the distance that Megatron's own step has moved the weights.
"""

import sys
from argparse import Namespace
from contextlib import ExitStack, closing
from functools import partial
from itertools import islice
from typing import Any

import torch
import torch.distributed as dist
from megatron.core import parallel_state
from megatron.core.distributed import finalize_model_grads
from megatron.core.pipeline_parallel import get_forward_backward_func

from conformance.jobs import JobConformance
from conformance.jobs.replica import Replica
from conformance.jobs.suite import train_undisturbed
from examples import megatron_gpt as example
from fthsdp.megatron import MegatronJob


def weights(chunks: list[Any]) -> torch.Tensor:
    """Return this rank's parameters and the experts' biases as one vector."""
    entries = [entry for chunk in chunks for entry in chunk.state_dict().values() if torch.is_tensor(entry)]
    return torch.cat([entry.float().flatten().cpu() for entry in entries])


def train_plainly(args: Namespace, chunks: list[Any], optimizer: Any, scheduler: Any) -> list[float]:
    """Train with Megatron's own step, and return the norms of the gradients."""
    ranks = parallel_state.get_data_parallel_world_size()
    batches = [islice(example.loader(), parallel_state.get_data_parallel_rank(), None, ranks) for _ in chunks]
    chunks[0].config.finalize_model_grads_func = finalize_model_grads
    norms = []
    for _ in range(args.steps):
        optimizer.zero_grad()
        for chunk in chunks:
            chunk.zero_grad_buffer()
        get_forward_backward_func()(
            forward_step_func=example.forward_step,
            data_iterator=batches if args.chunks > 1 else batches[0],
            model=chunks if args.chunks > 1 else chunks[0],
            num_microbatches=args.microbatches,
            seq_length=example.LENGTH,
            micro_batch_size=example.MICRO_BATCH,
        )
        norms.append(float(optimizer.step()[1]))
        scheduler.step(increment=args.microbatches * ranks * example.MICRO_BATCH)
    for chunk in chunks if args.overlap and not args.whole_optimizer else ():
        chunk.start_param_sync(force_sync=True)
    return norms


def make(args: Namespace, built: Any = None, **options: Any) -> tuple[MegatronJob, Any]:
    chunks, optimizer, scheduler = built or example.build(args)
    job = MegatronJob(
        chunks,
        optimizer,
        example.loader(),
        num_microbatches=args.microbatches,
        scheduler=scheduler,
        **options,
    )
    return job, partial(
        job.forward_backward, forward_step_func=example.forward_step, seq_length=example.LENGTH
    )


def compare(args: Namespace) -> tuple[float, float]:
    """Return the error of the weights, and the largest relative difference of the gradient's norm."""
    plain = example.build(args)
    initial = weights(plain[0])
    expected = train_plainly(args, *plain)
    built = example.build(args)
    norms: list[float] = []
    job, body = make(args, built, after_update=lambda update: norms.append(update.grad_norm))
    for step in job.steps(until=args.steps):
        body(step)
    final = weights(plain[0])
    squares = torch.stack(
        [(weights(built[0]) - final).square().sum(), (final - initial).square().sum()]
    ).cuda()
    dist.all_reduce(squares)
    return float(squares[0] / squares[1]) ** 0.5, max(
        abs(a / b - 1) for a, b in zip(norms, expected, strict=True)
    )


def conform(args: Namespace) -> None:
    """Run the suite's tests on one undisturbed run, with dropout. Raises Broken."""
    args.dropout = 0.1
    suite = JobConformance()
    with ExitStack() as stack:

        def start() -> Replica:
            return stack.enter_context(closing(Replica(partial(make, args))))

        undisturbed = train_undisturbed(start())
        suite.test_g2_an_attempt_without_an_update_leaves_no_trace(start, undisturbed)
        suite.test_g7_updates_need_no_attempt(start, undisturbed)
        suite.test_g7_the_state_is_all_that_a_new_replica_needs(start, undisturbed)
        suite.test_g15_an_earlier_state_undoes_later_steps(undisturbed, 0)
        suite.test_g6_the_gradient_is_a_sum_over_the_samples(start)


def main() -> int:
    worst = 0.0
    for flags in sys.argv[1:]:
        args = example.arguments(["--steps", "4", *flags.replace("--conform", "").split()])
        example.initialize(args)
        error, norm = compare(args)
        if "--conform" in flags:
            conform(args)
        worst = max(worst, error / (1e-4 if args.float32 else 2e-2))
        if dist.get_rank() == 0:
            print(f"{flags:60} error {error:.1e}, norm differs by {norm:.1e}", flush=True)
    return int(not worst < 1)


if __name__ == "__main__":
    sys.exit(main())
