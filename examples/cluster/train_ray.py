"""A job on a Ray cluster: by default four replicas of two nodes each, and one spare.

    python examples/cluster/train_ray.py --folder /shared/run -- /shared/train.py

Run it on the head node. SIGTERM or Ctrl-C saves the state; the same command continues the job.
With --mock-gpu it is a dry run, here of 8,192 ranks on four hosts without GPUs:

    python examples/cluster/train_ray.py --mock-gpu h100:8 --replicas 2 --ranks 4096 --ranks-per-node 2048 \\
        --spares 0 --random-faults 2 --folder /shared/run -- /shared/train.py
"""

import argparse
import math
import os
import secrets
import signal
import subprocess
import sys

import ray

from ftruntime.launch.ranks.parent_death import bound

DRY_RUN_OPTIONS = ("--faults", "--random-faults", "--seed", "--slowdown", "--compute-mib", "--json")
PLACEHOLDERS_PER_CPU = 2048


@ray.remote(max_retries=-1, retry_exceptions=[ChildProcessError], scheduling_strategy="SPREAD")
def node(launcher: str, variables: dict[str, str], script: list[str]) -> int:
    """When it ends before the job, or its host dies, Ray runs it again, and it becomes a spare."""
    command = bound(["fthsdp", "node", launcher, "--", *script])
    status = subprocess.call(command, env={**os.environ, **variables})
    if status not in (0, 2):  # bad input would be as bad the next time
        raise ChildProcessError(f"fthsdp node has ended with status {status}")
    return status


def resources(ranks: int, mock_gpu: str, has_gpus: bool) -> dict[str, int]:
    """Return what a node asks of Ray. With more ranks than mock GPUs, most are placeholder ranks."""
    if mock_gpu and ranks > int(mock_gpu.partition(":")[2] or 1):
        return {"num_cpus": math.ceil(ranks / PLACEHOLDERS_PER_CPU), "num_gpus": 0}
    return {"num_cpus": ranks, "num_gpus": ranks if has_gpus and not mock_gpu else 0}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--replicas", type=int, default=4)
    parser.add_argument("--ranks", type=int, default=16, help="of each replica")
    parser.add_argument("--ranks-per-node", type=int, default=8)
    parser.add_argument("--spares", type=int, default=1)
    parser.add_argument("--cpu", action="store_true", help="ask Ray for no GPUs")
    parser.add_argument("--folder", required=True, help="on a file system that all nodes share")
    parser.add_argument("--mock-gpu", default=os.environ.get("FTHSDP_MOCK_GPU", ""), help="do a dry run")
    for name in DRY_RUN_OPTIONS:
        parser.add_argument(name, dest=name, metavar="VALUE", help="for a dry run, as in fthsdp launch")
    parser.add_argument("script", nargs="+")
    options = parser.parse_args()
    if options.mock_gpu:
        os.environ["FTHSDP_MOCK_GPU"] = options.mock_gpu  # for the launcher and the nodes

    ray.init(address=os.environ.get("RAY_ADDRESS", "auto"))
    address, token, each = ray.util.get_node_ip_address(), secrets.token_hex(16), options.ranks_per_node
    command = ["fthsdp", "launch", f"--replicas={options.replicas}", f"--ranks={options.ranks}"]
    command += [f"--ranks-per-node={each}", f"--interface={address}", f"--folder={options.folder}"]
    command += [f"{name}={value}" for name in DRY_RUN_OPTIONS if (value := getattr(options, name))]
    launcher = subprocess.Popen(
        bound(command), env={**os.environ, "FTHSDP_TOKEN": token}, start_new_session=True
    )
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda number, _: launcher.send_signal(number))

    task = node.options(**resources(each, options.mock_gpu, has_gpus=not options.cpu))
    count = options.replicas * options.ranks // each + options.spares
    variables = {name: value for name, value in os.environ.items() if name.startswith("FTHSDP_")}
    variables["FTHSDP_TOKEN"] = token
    nodes = [task.remote(f"{address}:29650", variables, options.script) for _ in range(count)]
    status = launcher.wait()
    ray.wait(nodes, num_returns=count, timeout=5)
    return status


if __name__ == "__main__":
    sys.exit(main())
