"""The fixed cost of a step on a GPU that runs behind its host, beside plain torch (gpu_step.md).

    .venv-cuda/bin/python -m benchmarks.comparison.gpu_step [--rows 0 2] [--write]
    .venv-cuda/bin/python -m benchmarks.comparison.gpu_step --launchers
    .venv-cuda/bin/python -m benchmarks.comparison.gpu_step --comparison

It needs the environment of .ci/cuda and two idle cores. On a busy machine only CPU times and counts hold.
"""

import argparse
import functools
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from statistics import median, quantiles

from benchmarks.pages import machine, markdown, write_measured
from ftruntime.train.configure import COMPARE_EVERY
from tests.cuda.stand_in import build
from tests.ftruntime.forked_jobs import Forked, run_job
from tests.processes import free_port

from .gpu_step_rank import MEMORY_BPS, WARM_STEPS, Cost, Row, Training, comparison_cost, run_rank

ROWS = {
    "DDP, 288 tensors": Row("DDP", 32),
    "DDP, with fused AdamW": Row("DDP", 32, fused=True),
    "DDP, with the store 30 ms away": Row("DDP", 32, store_ms=30),
    "DDP, with `loss.item()` in the loop": Row("DDP", 32, reads_loss=True),
    "DDP, as two replicas": Row("DDP", 32, replicas=2),
    "FSDP2, 288 tensors": Row("FSDP2", 32, matmuls_s=0.8),
    "FSDP2, with fused AdamW": Row("FSDP2", 32, matmuls_s=0.8, fused=True),
    "DDP, 864 tensors": Row("DDP", 96, matmuls_s=1.2),
    "FSDP2, with one rank": Row("FSDP2", 32, matmuls_s=0.8, ranks=1),
}
HEADINGS = ("job", "plain, ms", "floor", "fthsdp", "cost, ms", "plain CPU, ms", "CPU, ms", "waits")
SHORT_STEP_S = 0.3


def _run_plain(main: Callable[[], None], size: int) -> None:
    shared = {"WORLD_SIZE": str(size), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    with open("errors", "wb") as errors:
        own = ({"RANK": str(rank), "LOCAL_RANK": str(rank)} for rank in range(size))
        ranks = [Forked(main, [], shared | variables, errors) for variables in own]
    for rank in ranks:
        if rank.wait(3600) != 0:
            sys.exit(f"a rank has ended with {rank.poll()}:\n{Path('errors').read_text()[-4000:]}")


@functools.cache
def costs_of(loop: Callable[[Training], None], row: Row, steps: int) -> list[Cost]:
    folder = Path(tempfile.mkdtemp(dir=Path.cwd()))
    main = functools.partial(run_rank, loop, row, steps, folder / "costs")
    if loop in (Training.plain, Training.floor):
        _run_plain(main, row.ranks)
    else:
        run_job(main, row.ranks // row.replicas, folder / "run", replicas=row.replicas)
    return [Cost(*cost) for cost in json.loads((folder / "costs").read_text())]


def _typical(costs: list[Cost]) -> Cost:
    return Cost(*map(median, zip(*costs, strict=True)))


def _line(name: str, steps: int) -> list[str]:
    row = ROWS[name]
    stock = row._replace(store_ms=0, replicas=1)
    plain, floor = (_typical(costs_of(loop, stock, steps)) for loop in (Training.plain, Training.floor))
    ours = _typical(costs_of(Training.trainer, row, steps))
    cells = [name, f"{1e3 * plain.step_s:.0f}"]
    cells += [f"{one.step_s / plain.step_s:.3f} x" for one in (floor, ours)]
    cells += [f"{1e3 * seconds:.0f}" for seconds in (ours.step_s - plain.step_s, plain.cpu_s, ours.cpu_s)]
    print(*cells, file=sys.stderr)
    return [*cells, f"{ours.waits:.0f}"]


def _launchers(steps: int) -> str:
    costs = costs_of(Training.both_launchers, Row("FSDP2", 32, fused=True, ranks=1), 2 * steps + 1)[
        WARM_STEPS % 2 :
    ]
    pairs = list(zip(costs[::2], costs[1::2], strict=False))
    # Only the time inside the graphs differs, and the rest of a step would add its noise.
    extra_ms = [1e3 * (triton.graphs_s - static.graphs_s) for static, triton in pairs]
    low, middle, high = quantiles(extra_ms)
    step_ms = 1e3 * _typical(costs[::2]).cpu_s
    return (
        f"A step takes {step_ms:.0f} ms of CPU time with Inductor's launcher. Triton's adds {middle:.1f} ms, "
        f"or {100 * middle / step_ms:.1f} %. That is the median of {len(pairs)} pairs of steps, whose middle "
        f"half is {low:.1f} to {high:.1f} ms."
    )


def _comparison() -> str:
    state_bytes, host_s = comparison_cost()
    device_s = 2 * state_bytes / MEMORY_BPS
    share = (host_s + device_s) / (COMPARE_EVERY * SHORT_STEP_S)
    return (
        f"The checksums of {state_bytes / 1e9:.1f} GB take {1e3 * host_s:.0f} ms of CPU time. The GPU reads "
        f"the state twice, which at an H100's rate takes {1e3 * device_s:.0f} ms. If none of this overlapped "
        f"with training, it would be {100 * share:.2f} % of {COMPARE_EVERY} steps of {SHORT_STEP_S} s."
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--rows", type=int, nargs="+", choices=range(len(ROWS)), default=range(len(ROWS)))
    parser.add_argument("--steps", type=int, default=11)
    parser.add_argument("--launchers", action="store_true", help="compare the launchers of compiled kernels")
    parser.add_argument("--comparison", action="store_true", help="time the checksums of a state")
    parser.add_argument("--write", action="store_true", help="put the result into gpu_step.md")
    given = parser.parse_args()
    if "libcuda.so.1" not in os.environ.get("LD_PRELOAD", ""):
        with tempfile.TemporaryDirectory() as folder:
            own = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "FTHSDP_SUMS": "nccl"}
            command = [os.path.abspath(sys.executable), "-m", __spec__.name, *sys.argv[1:]]
            sys.exit(subprocess.call(command, cwd=folder, env=os.environ | own | build(Path(folder))))
    import_module("torch._dynamo")  # once, for all forks
    setting = f"{machine()}. Load average at the start: {os.getloadavg()[0]:.1f}."
    if given.launchers:
        section, result = "launchers", _launchers(given.steps)
    elif given.comparison:
        section, result = "comparison", _comparison()
    else:
        section = "measured"
        result = markdown(HEADINGS, [_line(list(ROWS)[number], given.steps) for number in given.rows])
    print(text := f"{setting}\n\n{result}")
    if given.write:
        write_measured(Path(__file__).with_suffix(".md"), text, section)


if __name__ == "__main__":
    main()
