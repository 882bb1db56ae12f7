"""Restarts one replica of a running job with one difference after another, and notes what the job says.

    python -m benchmarks.training.differences [--torchft-python PATH]

The job has two replicas of two ranks with FSDP, dropout and two microbatches, under ``fthsdp launch``. Each
difference is a real edit of a file, which is undone afterwards. The table goes into ``differences.md``. With
the interpreter of an environment that has torchft, the first two differences are tried under torchft too.
"""

from __future__ import annotations

import argparse
import json
import re
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.pages import write_measured
from tests.conformance.compared_jobs import lighthouse
from tests.ftruntime.train.differences import DIFFERENCES, Difference, Job, variables, write_files

REMEDY = re.compile(r"[;:] undo|; it is to be|; if replicas|\. To train|; with a ramp")


def under_torchft(python: str, difference: Difference, folder: Path) -> str:
    """Let a replica with ``difference`` join a running one, and describe their tenth step together."""
    write_files(folder, {"train.py": Path(__file__).with_name("differences_torchft.py").read_text()})
    server, address = lighthouse(python, 1, 0)
    processes = [server]

    def start(replica: int) -> Iterator[list]:
        """Return the steps that the replica commits, each with its number of replicas and its weights."""
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        for rank in (1, 0):
            command = [python, "train.py", json.dumps([replica, rank, port, address])]
            options = {"cwd": folder, "env": variables(folder), "stdout": subprocess.PIPE, "text": True}
            with (folder / f"errors-{replica}-{rank}").open("w") as errors:
                processes.append(subprocess.Popen(command, stderr=errors, **options))
        return (json.loads(line) for line in processes[-1].stdout if line.startswith("["))

    try:
        running = start(0)
        next(running)
        file = folder / difference.file
        file.write_text(file.read_text().replace(difference.old, difference.new, 1))
        joining = start(1)
        together = 0
        for step, replicas, weights in running:
            if replicas == 2:
                theirs = next(own for number, _, own in joining if number == step)
                together += 1
                if together == 10:
                    most = max(abs(one - other) for one, other in zip(weights, theirs, strict=True))
                    return "admitted" + (f"; after ten steps weights differ by {most:.2g}" if most else "")
        raise RuntimeError((folder / "errors-0-0").read_text()[-4000:])
    finally:
        for process in processes:
            process.kill()
            process.wait()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--torchft-python", metavar="PATH")
    python = parser.parse_args().torchft_python
    of_torchft = {}
    for difference in DIFFERENCES[:2] if python else ():
        with tempfile.TemporaryDirectory() as folder:
            of_torchft[difference] = under_torchft(python, difference, Path(folder))
        print(f"torchft, {difference.title}: {of_torchft[difference]}", flush=True)
    rows = ["| difference | torchft | fthsdp | what fthsdp says |", "|---|---|---|---|"]
    with tempfile.TemporaryDirectory() as folder, Job(Path(folder)) as job:
        job.until_printed("@step 3 2")
        for difference in DIFFERENCES:
            refusal = job.restart(difference)
            is_right = difference.named in refusal and bool(refusal) == bool(difference.named)
            outcome = ("refused" if refusal else "admitted") + ("" if is_right else ", **wrongly**")
            said = REMEDY.split(refusal)[0]
            rows.append(f"| {difference.title} | {of_torchft.get(difference, '')} | {outcome} | {said} |")
            print(rows[-1], flush=True)
    write_measured(Path(__file__).with_suffix(".md"), "\n".join(rows))


if __name__ == "__main__":
    main()
