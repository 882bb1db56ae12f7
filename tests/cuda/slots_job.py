"""A job that sums by FTAR with the slots of a large model. It prints what a NIC would find of its memory."""

import ctypes

import torch

from fthsdp import Trainer, local_device
from ftruntime.ftar.device.engine import Engine
from ftruntime.ftar.transport import ucx

CONTEXT = 1  # an attribute of pointers, in cuda.h


def kind_of(tensor):
    """nvidia-peermem pins only a range within one allocation. UCX registers only memory of a context."""
    driver, address = ctypes.CDLL("libcuda.so.1"), ctypes.c_void_p(tensor.data_ptr())
    start, size, context = ctypes.c_void_p(), ctypes.c_size_t(), ctypes.c_void_p()
    driver.cuMemGetAddressRange_v2(ctypes.byref(start), ctypes.byref(size), address)
    driver.cuPointerGetAttribute(ctypes.byref(context), CONTEXT, address)
    if start.value + size.value < address.value + tensor.nbytes:
        return "several allocations"
    return "plain" if context else "without a context"


def allocate_slots(self, plain=Engine.allocate_slots):
    slots = plain(self)
    print(f"slots are {kind_of(slots)}, and tensors {kind_of(torch.empty_like(slots))}", flush=True)
    return slots


Engine.allocate_slots = allocate_slots
ucx.transports = lambda library: [ucx.Transport("rc_mlx5", "mlx5_0:1")]
model = torch.nn.PReLU(8, device=local_device())
data = torch.utils.data.DataLoader(torch.ones(64, 8))
settings = {"timeouts": {"start_grace": 300}, "ftar": {"chunk_bytes": 8 << 20}}
for step in Trainer(model, torch.optim.SGD(model.parameters(), 0.1), data=data, config=settings).steps(
    until=3
):
    for x in step:
        step.backward(model(x.to(local_device())).mean())
