"""Times each command of fthsdp on a small and a large input, in turns with another release if one is given.

    python -m benchmarks.comparison.commands                       writes commands.md
    python -m benchmarks.comparison.commands --release 0.11 PYTHON
    python -m benchmarks.comparison.commands --only launch status

Each release reads what it has written itself, so later rows need the earlier ones that make their folders.
"""

import argparse
import os
import shlex
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.pages import machine, markdown, write_measured

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
SCRIPT = """
import sys, torch, fthsdp
steps, layers, width = map(int, sys.argv[1:])
torch.manual_seed(0)
model = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(layers)))
model.to("cuda" if torch.cuda.is_available() else "cpu")
loader = torch.utils.data.DataLoader(torch.randn(4096, width), batch_size=2, shuffle=True)
job = fthsdp.Trainer(model, torch.optim.AdamW(model.parameters()), loader, save_every=max(5, steps // 10))
for step in job.steps(until=steps):
    for x in step:
        step.backward(model(x).square().mean())
"""
TRAIN = "launch --replicas 2 --history --folder"
DRY_RUN = "run --mock-gpu h100:8 --replicas 2 --seed 5 --random-faults 1"
JOBS = shlex.quote(str(EXAMPLES / "jobs"))
FORECASTS = ("validate", "sweep")  # for which a status of 1 is a verdict
# The input, and the command.
ROWS = (
    ("", "--version"),
    ("10 steps", f"{TRAIN} short -- train.py 10 2 8"),
    ("1,000 steps", f"{TRAIN} long -- train.py 1000 2 8"),
    ("10 steps, a state of 400 MB", f"{TRAIN} wide -- train.py 10 32 1024"),
    ("10 steps", "status short"),
    ("1,000 steps", "status long"),
    ("10 steps", "check short"),
    ("1,000 steps", "check long"),
    ("verify 2 KB each", "checkpoints short --verify"),
    ("verify 400 MB each", "checkpoints wide --verify"),
    ("skip in 10 steps", "tell short skip 7"),
    ("skip in 1,000 steps", "tell long skip 950"),
    ("2 x 1 ranks", f"{DRY_RUN} --ranks 1 -- train.py 10 2 8"),
    ("2 x 128 ranks, 40 layers", f"{DRY_RUN} --ranks 128 -- train.py 10 40 2048"),
    ("one case of 10 steps", "crashtest --cases 1 --seed 5 -- train.py 10 2 8"),
    ("one case of 300 steps", "crashtest --cases 1 --seed 5 -- train.py 300 2 8"),
    ("a workstation", f"validate {JOBS}/workstation.yaml"),
    ("16,384 GPUs", f"validate {JOBS}/llama-405b-16k.yaml"),
    ("two settings", f"sweep {JOBS}/one-thousand.yaml --vary replicas=2,4"),
    ("the defaults", "emulate --run-dir few"),
    ("8 x 512 ranks, 10 steps", "emulate --replicas 8 --ranks 512 --steps 10 --run-dir many"),
    ("the defaults", "replay few"),
    ("8 x 512 ranks, 10 steps", "replay many"),
    ("draw a day", "faults draw --hours 24"),
    ("draw a year", "faults draw --hours 8760"),
    ("5 schedules", "fuzz --schedules 5 --seed 5 --out fuzz-5"),
    ("100 schedules", "fuzz --schedules 100 --seed 5 --out fuzz-100"),
    ("no GPU, 16 MiB", "doctor --mib 16 --seconds 1"),
)


def timed(python: str, folder: Path, line: str) -> tuple[float, float]:
    """Return the seconds and the CPU seconds of one command, with those of the children that it awaits."""
    variables = os.environ | {"FTHSDP_COMPILED": "off", "OMP_NUM_THREADS": "1"}
    began, before = time.monotonic(), os.times()
    command = [python, "-m", "fthsdp", *shlex.split(line)]
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, check=False)
    if (
        done.returncode not in (0, int(line.startswith(FORECASTS)))
        or "Traceback" in done.stdout + done.stderr
    ):
        sys.exit(f"{line} has ended with {done.returncode}:\n{(done.stdout + done.stderr)[-2000:]}")
    return time.monotonic() - began, sum(os.times()[2:4]) - sum(before[2:4])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--release", nargs=2, action="append", default=[], metavar=("NAME", "PYTHON"))
    parser.add_argument("--only", nargs="+", metavar="COMMAND")
    options = parser.parse_args()
    pythons = {"seconds": sys.executable, **dict(options.release)}
    print(where := f"{machine()}. The load average was {os.getloadavg()[0]:.1f} at the start.")
    rows = []
    with tempfile.TemporaryDirectory() as root:
        for name in pythons:
            Path(root, name).mkdir()
            Path(root, name, "train.py").write_text(SCRIPT)
        for size, line in ROWS:
            if (command := line.split()[0]) in (options.only or [command]):
                times = {name: timed(python, Path(root, name), line) for name, python in pythons.items()}
                each = (f"{name} {wall:.2f} (CPU {cpu:.2f})" for name, (wall, cpu) in times.items())
                print(f"{command}, {size}:", *each, flush=True)
                rows.append([f"`{command}`", size, *(f"{seconds:.2f}" for seconds in times["seconds"])])
    if not (options.only or options.release):
        table = markdown(["command", "input", "seconds", "CPU seconds"], rows)
        write_measured(Path(__file__).with_suffix(".md"), f"{table}\n\n{where}")


if __name__ == "__main__":
    main()
