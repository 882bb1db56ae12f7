"""Witnesses have the values that the CPU computes: ``python -m tests.emulator.gpu.witness_cases [WORD]``."""

from functools import partial

import torch

from emulator.gpu import install, tracking

from .cases import run_cases

LARGE = 1 << 19
OPTIMIZERS = (
    partial(torch.optim.AdamW, fused=True),
    partial(torch.optim.AdamW, foreach=True, amsgrad=True),
    partial(torch.optim.SGD, lr=0.1, momentum=0.9, nesterov=True, foreach=True),
    partial(torch.optim.RMSprop, foreach=False),
)


def trained(make, device, size):
    """Return a parameter of ``size`` and a small one, whose gradients were views of one bucket."""
    params = [torch.full((size,), 0.25, device=device), torch.arange(5.0, device=device)]
    optimizer = make(params)
    for step in range(3):
        bucket = torch.empty(size + 5, device=device)
        tracking.keep(machine, bucket[:size], step - 0.7)
        tracking.keep(machine, bucket[size:], step + 0.3)
        params[0].grad, params[1].grad = (bucket / 3).split([size, 5])
        optimizer.step()
    return params


def case_optimizers_update_witnesses_and_small_tensors_as_on_the_cpu():
    for make in OPTIMIZERS:
        with tracking.updating(machine):
            large, small = trained(make, "cuda", LARGE)
        assert not machine.access(large).has_values and tracking.is_followed(machine, large)
        assert torch.equal(torch.cat([large[:1], small]).cpu(), torch.cat(trained(make, "cpu", 1)))


def case_a_witness_survives_the_host_and_shows_rounding():
    tensor = torch.empty(4 * LARGE, device="cuda")
    tracking.keep(machine, tensor, 0.1)
    assert torch.equal(tensor.clone().cpu().cuda(), tensor)
    assert tensor.half().float()[0].item() == torch.tensor(0.1).half().item()


def case_writes_that_a_witness_misses_are_counted_also_in_copies():
    for write in (lambda t: t[7].fill_(1), lambda t: t[:512].add_(1), lambda t: t.addmm_(t + 1, t + 2)):
        tensor = torch.empty(1024, 1024, device="cuda")
        tracking.keep(machine, tensor, 0.1)
        with tracking.updating(machine):
            write(tensor)
            assert not tracking.is_followed(machine, tensor.clone())
            assert tracking.is_followed(machine, tensor.zero_())


if __name__ == "__main__":
    machine = install("h100", order_seed=1)
    tracking.begin(machine)
    run_cases(globals())
