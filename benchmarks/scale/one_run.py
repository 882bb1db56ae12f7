"""Measures the run in which every rank has the shipped driver, and writes one_run.md.

    python -m benchmarks.scale.one_run sizes

sizes   1,024 and 8,192 ranks on four nodes, through three drawn faults
pairs   the README's command in this checkout and in --other, in turns, with --seeds seeds
slurm   the same job under a real Slurm, on three hosts made of network namespaces; needs root
ray     the same under a real Ray, whose hosts have one CPU each
"""

import argparse
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import psutil

from benchmarks.pages import machine, write_measured
from emulator.dry_run.faults import SCHEDULE

CHECKOUT = Path(__file__).parents[2]
SCRIPT = CHECKOUT / "examples/at_scale.py"
SAMPLE_S = 3.0
SAMPLING_SHARE = 0.02  # of a core, at most


class Run(NamedTuple):
    """The figures of one run. Memory is the highest sampled sum of proportional set sizes.
    ``kernel_bytes`` is the highest growth of the kernel's own objects, such as sockets."""

    status: int
    faults: str
    steps: int
    wall_s: float
    cpu_s: float
    peak_bytes: int
    light_cpu_s: float
    light_bytes: int
    kernel_bytes: int


def kinds_in(folder: Path) -> str:
    return ", ".join(f"`{fault['kind']}`" for fault in json.loads((folder / SCHEDULE).read_text())["faults"])


def command_for(folder: Path, ranks: int, *options: str) -> list[str]:
    """Return the command that runs two replicas with ``ranks`` in all. The script's arguments may follow."""
    job = f"--mock-gpu h100:8 --replicas 2 --ranks {ranks // 2} --nodes 4".split()
    return [sys.executable, "-m", "fthsdp", "run", *job, *options, f"--folder={folder}", "--", str(SCRIPT)]


def measure(out: Path, ranks: int, faults: int, seed: int) -> Run:
    """Run two replicas with ``ranks`` in all, including the check."""
    folder = out / f"{ranks}-{seed}"
    return measured(command_for(folder, ranks, f"--random-faults={faults}", f"--seed={seed}"), folder)


def measured(command: list[str], folder: Path, checkout: Path = CHECKOUT) -> Run:
    """Run ``command``, a dry run whose results go into ``folder``, with the source of ``checkout``."""
    variables = os.environ | {"PYTHONPATH": str(checkout)}
    before = os.times()
    peak_bytes = light_bytes = kernel_bytes = 0
    slab_bytes = psutil.virtual_memory().slab
    light_cpu_s: dict[psutil.Process, float] = {}
    with (
        folder.with_suffix(".txt").open("wb") as log,
        subprocess.Popen(command, stdout=log, stderr=log, env=variables) as run,
    ):
        top = psutil.Process(run.pid)
        while run.poll() is None:
            sizes, began_s = {}, time.process_time()
            for process in (top, *top.children(recursive=True)):
                with contextlib.suppress(psutil.Error):
                    sizes[process] = process.memory_full_info().pss
                    if "placeholder_ranks" in "".join(process.cmdline()):
                        light_cpu_s[process] = sum(process.cpu_times()[:2])
            peak_bytes = max(peak_bytes, sum(sizes.values()))
            light_bytes = max(light_bytes, sum(sizes.get(process, 0) for process in light_cpu_s))
            kernel_bytes = max(kernel_bytes, psutil.virtual_memory().slab - slab_bytes)
            with contextlib.suppress(subprocess.TimeoutExpired):
                run.wait(max(SAMPLE_S, (time.process_time() - began_s) / SAMPLING_SHARE))
    _, _, user_s, system_s, wall_s = (b - a for a, b in zip(before, os.times(), strict=True))
    summary = folder / "rehearsal.json"  # a job that is refused for its size has none
    check = summary.exists() and json.loads(summary.read_text())["check"]
    steps = check["steps_committed"] if check else 0
    found = Run(
        run.returncode,
        kinds_in(folder) if summary.exists() else "",
        steps,
        wall_s,
        user_s + system_s,
        peak_bytes,
        sum(light_cpu_s.values()),
        light_bytes,
        kernel_bytes,
    )
    print(f"{folder.name}: {found}", flush=True)
    return found


def sizes(options: argparse.Namespace) -> str:
    """Return a table of the time and memory at each size."""
    rows = [
        "| ranks | faults | status | commits | time | CPU time | memory | light rank: memory | CPU time |",
        "|---" * 9 + "|",
    ]
    for ranks in options.ranks or (1024, 8192):
        run = measure(options.out, ranks, 3, options.seed)
        rows.append(
            f"| {ranks:,} | {run.faults} | {run.status} | {run.steps} | {run.wall_s:.0f} s | "
            f"{run.cpu_s:.0f} s | {run.peak_bytes / 2**30:.1f} GiB | "
            f"{run.light_bytes / ranks / 2**20:.2f} MiB | {1000 * run.light_cpu_s / ranks:.0f} ms |"
        )
    return "\n".join(rows)


def pairs(options: argparse.Namespace) -> str:
    """Return the times of both checkouts, each with its own example and with the mock already compiled."""
    rows = [
        "| seed | faults | time | CPU time | of placeholder ranks | time / the other's |",
        "|---" * 6 + "|",
    ]
    os.chdir(options.out)  # or "python -m" would import the working folder's source
    for seed in range(options.seed, options.seed + options.seeds):
        runs = {}
        for name in ("other", "this")[:: -1 if seed % 2 else 1]:
            folder = options.out / f"{name}-{seed}"
            command = command_for(folder, 2048, "--random-faults=2", f"--seed={seed}")
            checkout = options.other if name == "other" else CHECKOUT
            command[-1] = str(checkout / "examples" / SCRIPT.name)
            runs[name] = measured(command, folder, checkout)
        other, this = runs["other"], runs["this"]
        assert not (other.status or this.status), f"a run has failed; see {options.out}"
        assert other.faults == this.faults, f"the faults differ; see {options.out}"
        times = f"{this.wall_s:.1f} s | {this.cpu_s:.0f} s | {this.light_cpu_s:.0f} s"
        rows.append(f"| {seed} | {this.faults} | {times} | {this.wall_s / other.wall_s:.2f} |")
    return "\n".join((*rows, "", f"This is {machine()}."))


def on_hosts(options: argparse.Namespace) -> str:
    """Run an example of examples/cluster with two drawn faults, and return the verdict. One node is a
    spare. Under Slurm, a large job has three nodes on each host. The summary goes to summary.json."""
    from benchmarks.cluster.schedulers import start_ray, start_slurm
    from tests.ftruntime.driver.launched import Launched
    from tests.ftruntime.driver.namespace import namespace
    from tests.ftruntime.launch.schedulers import EXAMPLES, made_hosts, shrunk

    (ranks,) = options.ranks or (2048,)
    folder = options.out
    on_host = 3 if options.part == "slurm" and ranks > 4096 else 1
    on_node = ranks // (3 * on_host - 1)
    job = f"--ranks={ranks // 2} --ranks-per-node={on_node} --random-faults=2 --seed={options.seed}"
    job += f" --slowdown={options.slowdown} --json={folder}/summary.json"
    edits = {
        "--nodes=9": "--nodes=3",
        "--ntasks-per-node=1": f"--ntasks-per-node={on_host}",
        "#SBATCH --gpus-per-node=8\n": "",
        "--ranks=16": "",
        "--ranks-per-node=8": job,
    }
    (folder / "train.sbatch").write_text(shrunk((EXAMPLES / "train.sbatch").read_text(), **edits))
    with namespace(), made_hosts(folder, 3) as hosts:
        site = Launched(
            folder, "127.0.0.1:9", SLURM_CONF=str(folder / "slurm.conf"), FTHSDP_MOCK_GPU="h100:8"
        )
        site.patience_s = 600
        with contextlib.closing(site):
            variables: dict[str, str] = {}
            if options.part == "ray":
                variables, _ = start_ray(site, hosts)
                submit = [sys.executable, str(EXAMPLES / "train_ray.py"), "--replicas=2", *job.split()]
                submit += [f"--folder={folder}/run", "--"]
            else:
                start_slurm(site, hosts)
                submit = ["sbatch", "--wait", "--time=120", "--output=job.txt", "train.sbatch"]
            status = site.start(*hosts[0].enter, *submit, SCRIPT, "--steps=6", **variables).wait()
    report = (folder / "run-rehearsal/report.txt").read_text()
    counts = [line for line in report.splitlines() if "ran your script" in line][:1]
    kinds = kinds_in(folder / "run-rehearsal")
    return f"{''.join(counts)} The faults were {kinds}, and the exit status was {status}."


def main() -> None:
    parts = {"sizes": sizes, "pairs": pairs, "slurm": on_hosts, "ray": on_hosts}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("part", choices=parts)
    parser.add_argument("--ranks", type=int, action="append", help="of the whole job")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--other", type=Path, help="for pairs: a checkout that has run a dry run before")
    parser.add_argument("--seeds", type=int, default=3, help="for pairs")
    parser.add_argument("--slowdown", type=float, default=32, help="on hosts, which share the cores")
    parser.add_argument(
        "--write", action="store_true", help="for sizes and pairs: put the result into one_run.md"
    )
    options = parser.parse_args()
    if options.part == "pairs" and not (options.other and options.other.is_absolute()):
        parser.error("pairs needs --other, with the absolute path of a checkout")
    options.out = Path(tempfile.mkdtemp(prefix=time.strftime("one-run-%H%M-")))
    print(f"the runs are in {options.out}", flush=True)
    print(text := parts[options.part](options))
    if options.write and options.part in ("sizes", "pairs"):
        write_measured(Path(__file__).with_suffix(".md"), text, options.part)


if __name__ == "__main__":
    main()
