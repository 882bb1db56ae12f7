"""Gives a node that does not see the launcher's folder one of its own, for its ranks' journals and errors.

Of those files the launcher needs only the job's configuration, which the node sends in its reports.
"""

import contextlib
import tempfile
from pathlib import Path
from typing import Final

from ftruntime.checkpoints.catalogue import durable
from ftruntime.checkpoints.inventory import read_launch
from ftruntime.checkpoints.object_path import is_url
from ftruntime.launch.ranks.local_ranks import JobSpec
from ftruntime.log.noted_config import CONFIG
from ftruntime.log.rank_files import ON_NODES
from ftruntime.observe import inform
from ftruntime.protocol.errors import ConfigError

OWN_FOLDER: Final = "node-"  # begins its name


def own_folder(job: JobSpec) -> str:
    """Create and return this host's folder for ``job``, or return "" if it must use the launcher's. Raises
    OSError."""
    if not is_url(job.checkpoints):
        return ""
    with contextlib.suppress(OSError, ConfigError):
        if read_launch(Path(job.folder)).job_id == job.job_id:  # an earlier launcher may have run here
            return ""
    folder = Path(job.folder, f"{OWN_FOLDER}{job.job_id}")
    try:
        (folder / "journals").mkdir(parents=True, exist_ok=True)
    except OSError:  # the path is one of the launcher's host
        folder = Path(tempfile.mkdtemp(prefix=f"{folder.name}-"))
        (folder / "journals").mkdir()
    inform(f"{job.folder} is not shared with the launcher, so event logs and errors stay in {folder}")
    return str(folder)


def refusal_of_own_folder(job: JobSpec, node: str) -> str:
    """Return why ``job`` cannot run on a ``node`` that lacks its folder, or ""."""
    if job.shrinks:
        return f"--on-gpu-loss shrink needs {job.folder} on node {node} too: share it, or leave that out"
    return ""


def forget_config(folder: str) -> None:
    """Delete the configuration of this host's earlier ranks, since the job may have changed elsewhere."""
    Path(folder, "journals", CONFIG).unlink(missing_ok=True)


def read_config(folder: str) -> bytes:
    try:
        return Path(folder, "journals", CONFIG).read_bytes()
    except OSError:
        return b""


def note_at_launcher(job: JobSpec, folder: str, config: bytes) -> None:
    """Store in the launcher's folder what a node has reported of its own ``folder``. Raises OSError."""
    journals = Path(job.folder, "journals")
    if not (journals / ON_NODES).exists():
        durable(journals / ON_NODES, f"{folder}/journals\n".encode())
    if config:
        durable(journals / CONFIG, config)
