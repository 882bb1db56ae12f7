"""Checks that need a process with a GPU of the stand-in. Each runs in a fork, and prints its result."""

import ctypes
import json
import os
import sys
import threading
import time
from pathlib import Path

import torch

from fthsdp.doctor import waiting_kernel
from ftruntime.ftar.device import cuda_driver, kernel_launcher, stream, sum_buffers
from ftruntime.health import failure_record, gpu_health

driver = ctypes.CDLL("libcuda.so.1")


def doctor():
    finding = waiting_kernel.beside_the_kernel("cuda:0")
    return finding.status, finding.text


def doctor_with_torchs_query():
    stream.has_passed = lambda event: event.query()
    return doctor()


def doctor_with_a_kernel_that_stays():
    kernel_launcher.IDLE_POLLS = 0
    return doctor()


def slots_on_a_full_gpu():
    """Return the MiB that are free with slots in place of torch's cache and after them, and an error."""
    os.environ["STAND_IN_GPU_MIB"] = "256"
    device = torch.device("cuda", 0)
    torch.empty(200 << 20, dtype=torch.uint8, device=device)
    slots = sum_buffers.allocate(100 << 20, device).view(8, -1)
    free_mib = [torch.cuda.mem_get_info()[0] >> 20]
    try:
        sum_buffers.allocate(200 << 20, device)
    except torch.OutOfMemoryError as error:
        del slots
        return [*free_mib, torch.cuda.mem_get_info()[0] >> 20], str(error)


def blocked_query():
    """Return whether this thread saw the driver blocked, while another one was inside a query."""
    event = torch.accelerator.current_stream().record_event()
    threading.Thread(target=driver.block_driver, args=(30_000,), daemon=True).start()
    while not gpu_health.is_driver_blocked():
        time.sleep(0.01)
    query = threading.Thread(target=cuda_driver.has_passed, args=(event,), daemon=True)
    query.start()
    return gpu_health.gpu_fault() is None and query.is_alive()


def recorded_kinds():
    os.environ[failure_record.VARIABLE] = "failure.json"
    found = []
    for code in (0, 700, 226, 214):
        driver.break_gpu(code, 0)
        failure_record.write_failure(failure_record.FailureRecord(3, "ValueError", "no word of CUDA"))
        found.append((bool(gpu_health.gpu_fault()), failure_record.take_failure(Path("failure.json")).kind))
    return found


for name in sys.argv[1:]:
    if not os.fork():
        torch.zeros(1, device="cuda:0")
        print(json.dumps([name, globals()[name]()]), flush=True)
        os._exit(0)
    assert os.wait()[1] == 0
