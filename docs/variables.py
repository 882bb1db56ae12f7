"""Describes every FTHSDP_ environment variable. ``python docs/diagrams.py`` makes variables.md from this.

Each entry is ``name: (default, meaning)``. The names are compared with those that the source mentions.
"""

import re
from pathlib import Path

from ftruntime.health import limits
from ftruntime.observe.settings import Observe

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = ("fthsdp", "ftruntime", "emulator", "faultinject", "conformance")
REQUIRED = "required"

GROUPS: dict[str, dict[str, tuple[str, str]]] = {
    "Place in the job": {
        "FTHSDP_TOKEN": (
            REQUIRED,
            "The job's shared secret, of at least 16 characters. A launcher on one machine makes its own.",
        ),
        "FTHSDP_STORE": (REQUIRED, "The address of the [consensus store](cluster.md#stores)."),
        "FTHSDP_REPLICA": (REQUIRED, "The number of this process's replica, from 0."),
        "FTHSDP_REPLICAS": (REQUIRED, "The number of replicas in the job."),
        "FTHSDP_JOB": ("the Trainer's `job=`", "The job's name, which separates jobs in one store."),
        "FTHSDP_JOB_ID": (
            "from token, name and store",
            "Tells [jobs that share checkpoints](checkpoints.md#several-jobs-in-one-place) apart.",
        ),
        "FTHSDP_INTERFACE": (
            "the route to the store",
            "The interface, network or address at which the rank listens.",
        ),
        "FTHSDP_PLACE": (
            "",
            "Where the replica lies, as `east.rack-7`. It [orders the ring](cluster.md#order-of-the-ring).",
        ),
        "FTHSDP_LIFE": ("the store is asked", "How often this replica was started before."),
        "FTHSDP_CHECKPOINTS": (
            "",
            "The shared folder for checkpoints and loaders' positions, or a URL.",
        ),
        "FTHSDP_BEGIN_WITH": ("", "A checkpoint of another job, from which this job starts."),
        "FTHSDP_JOURNALS": ("", "The folder for the event logs that `fthsdp check` reads."),
    },
    "Limits and network": {
        "FTHSDP_NOTICE_SECONDS": (
            f"`{limits.NOTICE_S:g}`",
            "How long the scheduler waits after SIGTERM. A process ends after this time unless it is saving. "
            "With 0, no error leads to a save either.",
        ),
        "FTHSDP_HANG_SECONDS": (
            f"`{limits.HANG_S:g}`",
            "A rank that is stuck, or cannot join, for this long exits, and so does a job that lacks hosts. "
            "A last save may stand still for this long. "
            "The warm process gets at least the default for its imports. With 0 it waits for ever.",
        ),
        "FTHSDP_HOST": ("the host name", "A node's name in its host's [record](cluster.md#bad-hosts)."),
        "FTHSDP_BIND": (
            "`numa`",
            "With `off`, ranks are not [bound](cluster.md#placement) to their GPU's cores.",
        ),
        "FTHSDP_MOCK_GPU": (
            "",
            "A launcher and its nodes [do a dry run](dry-runs.md#dry-runs-on-several-hosts) on these mock "
            "GPUs, such as `h100:8`.",
        ),
        "FTHSDP_PRELOAD": (
            "",
            "Further packages that a [warm process](cluster.md#quick-restarts) may import. `off` uses none.",
        ),
        "FTHSDP_COMPILE_CACHE_MB": (
            f"`{limits.COMPILE_CACHE_MB:g}`",
            "The most that a spare copies of [compile caches](cluster.md#keep-compile-caches-warm). "
            "0 is off.",
        ),
        "FTHSDP_SUMS": (
            "`ring` on CPUs, [chosen](gpus.md#which-all-reduce-a-job-uses) on GPUs",
            "The all-reduce between replicas: `ring`, `ftar`, `nccl` or a [plug-in](backends.md).",
        ),
        "FTHSDP_FTAR_DIRECT": (
            "0",
            "`1` lets a neighbour write reduced gradients in place on a GPU, which saves a copy and costs 8 "
            "bytes a parameter ([FTAR](gpus.md#memory)).",
        ),
        "FTHSDP_FTAR_READS": (
            "1 with RDMA",
            "`0` fetches the state over TCP instead of by one-sided reads "
            "([FTAR](../ftruntime/ftar/README.md#a-returning-replica)).",
        ),
        "FTHSDP_NCCL_OVERLAP": (
            "0",
            "`1` lets `nccl` sums run beside the backward pass, at the risk of a "
            "[deadlock](gpus.md#collective-libraries).",
        ),
        "FTHSDP_NIXL_BACKEND": (
            "ucx",
            "`libfabric` (experimental) is for [EFA](../ftruntime/ftar/README.md#aws-efa).",
        ),
        "FTHSDP_FTAR_LOOP": (
            "",
            "`python` selects the slow reference loop of [FTAR](gpus.md). `native` forbids falling back "
            "to it on CPUs.",
        ),
        "FTHSDP_OPEN_TCPSTORE": (
            "",
            "`1` lets any client connect to the job's TCPStores, which is needed behind NAT.",
        ),
    },
    "Logs and metrics": {
        "FTHSDP_LOG": ("", "The file to which the structured log is appended, or `-` for standard error."),
        "FTHSDP_LOG_FORM": (f"`{Observe().form}`", "The format of that log: `json` or `human`."),
        "FTHSDP_LOG_MB": (
            f"`{limits.LOG_MB:g}`",
            "The size at which logs, event logs and error files rotate. With 0 they never do.",
        ),
        "FTHSDP_METRICS_PORT": (
            "",
            "Each rank serves Prometheus metrics at this port plus its global rank, and the launcher "
            "those of the job at the port below.",
        ),
        "FTHSDP_METRICS_HOST": (f"`{Observe().metrics_host}`", "The address at which metrics are served."),
        "FTHSDP_SPANS": ("", "`true` emits OpenTelemetry spans."),
        "FTHSDP_STATUS_SECONDS": (
            f"`{Observe().publish_s:g}`",
            "The least time between two reports of a replica for `fthsdp status`. With 0 it sends none.",
        ),
    },
    "Compiled code": {
        "FTHSDP_COMPILED": (
            "the cache",
            "The folder of the [emulator](../emulator/virtual/README.md)'s compiled core, "
            "or `off` for plain Python.",
        ),
        "FTHSDP_CACHE": (
            "`fthsdp` in `$XDG_CACHE_HOME` or `~/.cache`",
            "The folder for code that is compiled on first use.",
        ),
    },
    "Set by fthsdp for its own processes": {
        "FTHSDP_CRASHTEST": ("", "The file with the settings of the probe that observes a crash-tested job."),
        "FTHSDP_STEP_COUNT": ("", "Where a script without a Trainer counts its optimizer steps."),
        "FTHSDP_HEARTBEAT": ("", "Where a rank shows its launcher that it advances."),
        "FTHSDP_EARLIER_WORK": ("", "What a restarted script without a Trainer has to continue."),
        "FTHSDP_SAVE_RECORDS": ("", "Where that script's ranks record their saves, for `--resume`."),
        "FTHSDP_STDOUT": ("", "The file for a rank's standard output, with torchrun's log options."),
        "FTHSDP_FAILED_AT": ("", "The Unix time at which the replica last failed."),
        "FTHSDP_HOOK": ("", "The module that a dry run or a crash test runs in each process of its job."),
        "FTHSDP_LAUNCH": ("", "Names the launch, and says how its folder was chosen."),
        "FTHSDP_EARLY_HOOK": ("", "The module that adapts each interpreter to its scratch folder."),
        "FTHSDP_SCRATCH": ("", "Where the script of a dry run or a crash test may write."),
        "FTHSDP_REHEARSAL": ("", "The file with the settings of a dry run."),
        "FTHSDP_TEST": ("", "The test that runs, if a dry run runs tests."),
        "FTHSDP_ROOM": (
            "",
            "Padding in a warm process, which its forks overwrite to show their variables in /proc.",
        ),
        "FTHSDP_FAILURE_FILE": ("", "The file in which a rank tells its launcher why it failed."),
        "FTHSDP_LAYOUTS": ("", "The folder that describes the whole layout, if replicas may shrink."),
        "FTHSDP_MIN_REPLICAS": ("", "The MIN of the launcher's `--replicas MIN:MAX`."),
        "FTHSDP_MISSING": ("", "The positions for which a shrunk replica has no GPU, as in `2,3`."),
        "FTHSDP_REAL_RANKS": ("", "The ranks that have a process in a folded dry run, as in `0,8`."),
    },
}


def mistakes() -> list[str]:
    """Return a line, with the remedy, for each variable that only the source or only ``GROUPS`` has."""
    sources = [file for package in PACKAGES for file in (ROOT / package).rglob("*.py")]
    name = re.compile(r"\bFTHSDP_[A-Z0-9_]*[A-Z0-9]\b")
    used = {found for file in sources for found in name.findall(file.read_text(encoding="utf-8"))}
    described = {variable for group in GROUPS.values() for variable in group}
    remedy = "docs/variables.py, then run: python docs/diagrams.py"
    return [
        *(f"{variable} is not documented: add it to {remedy}" for variable in sorted(used - described)),
        *(f"{variable} is no longer used: remove it from {remedy}" for variable in sorted(described - used)),
    ]
