"""A part of ``hardware.py``: two replicas train with FSDP2 and FTAR, and one is killed and comes back.

Run as a script by the launcher, this file is a rank. Each replica has one rank, so one GPU is enough.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
KILLED_AT, STEPS, BOUND_S = 5, 40, 400


def training(options: dict[str, Any]) -> list[dict[str, Any]]:
    """Run the job, and check that replica 0 never restarted, replica 1 trained again, and both end with the
    same bits."""
    width, depth = (16, 1) if options["device"] == "cpu" else (1024, 8)
    with tempfile.TemporaryDirectory() as folder:
        launch = [sys.executable, "-m", "ftruntime.launch", "--replicas", "2", "--rest", "0.2"]
        command = [*launch, "--folder", f"{folder}/run", "--", __file__, folder, str(width), str(depth)]
        variables = os.environ | {
            "FTHSDP_SUMS": "ftar",
            "FTHSDP_FTAR_LOOP": "native",
            "TRITON_INTERPRET": "0",
        }
        with subprocess.Popen(command, cwd=ROOT, env=variables, stdout=sys.stderr) as job:
            try:
                status = job.wait(BOUND_S)
            finally:
                job.terminate()
        reports = [Path(folder, name) for name in ("0.0.json", "1.1.json")]
        if status or not all(report.exists() for report in reports):
            sys.exit(f"the launcher ended with {status}, or a replica died again: see its output above")
        survivor, victim = (json.loads(report.read_text()) for report in reports)
    waits = [after[0] - before[1] for before, after in itertools.pairwise(survivor["steps"])]
    return [{
        "right": bool(victim["steps"]) and survivor["digest"] == victim["digest"],
        "steps after the return": len(victim["steps"]),
        "usual_s": statistics.median(waits), "stall_s": max(waits[KILLED_AT - 1 : KILLED_AT + 2]),
    }]  # fmt: skip


def rank(folder: Path, width: int, depth: int) -> None:
    sys.path.insert(0, str(ROOT))
    import torch
    from torch.distributed.fsdp import fully_shard

    from examples.train_lm import Documents, Llama, loss_of
    from ftruntime.train import Trainer, local_device, replica_mesh

    torch.manual_seed(0)
    device, mesh = local_device(), replica_mesh()
    model = Llama(width, 4, depth).to(device)
    for module in (*model.blocks, model):
        fully_shard(module, mesh=mesh)
    trainer = Trainer(model, torch.optim.AdamW(model.parameters()), Documents(), samples_per_step=2)
    name, steps = f"{trainer.me.replica}.{os.environ['FTHSDP_LIFE']}", []
    for step in trainer.steps(until=STEPS):
        began = time.monotonic()
        if name == "1.0" and step.number >= KILLED_AT:
            os.kill(os.getpid(), signal.SIGKILL)
        if name == "1.1":
            (folder / ("warm" if step.warm_up else "back")).touch()
        if name == "0.0" and step.number > KILLED_AT + 2:  # the job must outlast the restart
            _await_file(folder / "warm", 5.0)
            _await_file(folder / "back", 0.5)
        for documents in step.batches(of=2):
            (loss_of(model, documents, device) * len(documents)).backward()
        if not step.warm_up:
            steps.append((began, time.monotonic()))
    state = b"".join(param.detach().to_local().cpu().numpy().tobytes() for param in model.parameters())
    report = {"steps": steps, "digest": hashlib.sha256(state).hexdigest()}
    (folder / f"{name}.json").write_text(json.dumps(report))


def _await_file(file: Path, bound_s: float) -> None:
    until = time.monotonic() + bound_s
    while not file.exists() and time.monotonic() < until:
        time.sleep(0.05)


if __name__ == "__main__":
    rank(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))
