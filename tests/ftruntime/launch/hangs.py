"""Runs ``hanging_job.py`` on four nodes, and notes which host the launcher blames for each hang."""

import secrets
from pathlib import Path
from typing import NamedTuple

from ftruntime.launch.nodes.host_records import HostRecords
from tests.cuda import stand_in
from tests.processes import Processes, free_port

JOB = Path(__file__).with_name("hanging_job.py")
HOSTS = ("a", "b", "c", "d")
LIFE_S = 180.0  # a life that lasts longer has not been ended
SPARE_LIVES = 3  # on a starved machine, a start can miss the shortened deadline


class Hang(NamedTuple):
    """``host`` is that of the rank that hung, or "" if all did. ``cause`` is the blamed host's record."""

    kind: str
    rank: str
    host: str
    blamed: tuple[str, ...]
    cause: str
    excluded: tuple[str, ...] = ()

    @property
    def verdict(self) -> str:
        return "nobody" if not self.blamed else "right" if self.blamed == (self.host,) else "WRONG"


def run(layout: str, hangs: list[str], folder: Path, nccl: bool = False) -> list[Hang]:
    """Run one job through ``hangs``. Its output is in ``folder / "output.txt"``."""
    port, store_port = free_port(), free_port()
    hang_s = "120" if all(hang.startswith("cuda-") for hang in hangs) else "20"
    limits = {"FTHSDP_NOTICE_SECONDS": "0", "FTHSDP_HANG_SECONDS": hang_s}
    variables = {"FTHSDP_TOKEN": secrets.token_hex(16), **limits, **(stand_in.build(folder) if nccl else {})}
    with Processes(folder, **variables) as job:
        job.patience_s = LIFE_S
        sizes = ["--replicas", 1, "--ranks", 4, "--ranks-per-node", 1, "--tries", 0, "--rest", 0.01]
        job.fthsdp("launch", *sizes, "--interface", "127.0.0.1", "--port", port, "--store-port", store_port)
        for host in HOSTS:
            own = {"HANGING_HOST": host, "STAND_IN_XIDS": f"xids-{host}"}
            job.fthsdp("node", f"127.0.0.1:{port}", "--host", host, "--", JOB, layout, *hangs, **own)
        return _watch(hangs, job)


def _await_life(job: Processes, life: int) -> set[str]:
    """Wait until ``life`` starts, and return the hosts that were excluded meanwhile."""
    excluded: set[str] = set()

    def has_started() -> bool:
        hosts = HostRecords(job.folder / "run")
        for host in [host for host, record in hosts.all.items() if record.excluded_by]:
            excluded.add(host)
            hosts.write(host, excluded_by="", reason="")  # as an operator does after a repair
        return (job.folder / f"host-{life}-0").exists()

    job.until(has_started, every_s=0.2)
    return excluded


def _watch(hangs: list[str], job: Processes) -> list[Hang]:
    folder = job.folder
    found: list[Hang] = []
    last_failed_at = 0.0
    for life in range(len(hangs) + SPARE_LIVES):
        hang = hangs[len(found)]
        excluded = _await_life(job, life + 1)
        records = HostRecords(folder / "run").all
        # Not by the count of failures, which also falls when the launcher withdraws an earlier charge.
        failed_at = {host: record.failed_at for host, record in records.items() if record.failures}
        blamed = tuple(sorted(host for host in failed_at if failed_at[host] > last_failed_at))
        last_failed_at = max([last_failed_at, *failed_at.values()])
        if not (folder / f"struck-{life}").exists():
            print(f"life {life} ended before {hang}, and hosts {blamed} were blamed", flush=True)
            continue
        kind, _, rank = hang.partition(":")
        host = "" if rank == "all" else (folder / f"host-{life}-{rank}").read_text()
        found.append(Hang(kind, rank, host, blamed, records[blamed[0]].cause if blamed else "", (*excluded,)))
        if len(found) == len(hangs):
            return found
    raise TimeoutError(f"{hang} has not struck:\n{job.diagnosis()}")
