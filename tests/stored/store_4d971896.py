"""Makes release 4d971896 write all that ``store_e153df53.py`` describes, and five jobs with its new files.

``stored-4d971896.tar.xz`` and ``stored-4d971896.json`` were made once, with that release first on the path,
and are never made again::

    PYTHONPATH=CHECKOUT python tests/stored/store_4d971896.py CHECKOUT tests/stored

    drawing     two ranks, preempted in the second epoch of a stream
    decorated   without the launcher: ended by ``break`` under Slurm
    penalties   without the launcher: preempted under Slurm in the second of three trials
    logging     without the launcher: preempted after ``checkpoint-4``
    bucket      on a node: preempted twice, the second time with a new folder; ``objects`` is the bucket
"""

import os
import shutil
import sys
import tempfile
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from unittest import mock

from emulator.virtual.workers.ports import free_port
from tests.ftruntime.checkpoints.s3 import BUCKET, S3Server
from tests.processes import FTHSDP

if __package__:
    from . import store_e153df53 as earlier
else:
    import store_e153df53 as earlier

TRAINING = Path(__file__).resolve().with_name("training_4d971896.py")
# A launcher with an empty disk finds its job by the folder's path, so any user must be able to make it.
STORED_ROOT = Path("/tmp/stored-4d971896")
PREFIX = f"{BUCKET}/job"
ONE_REPLICA = [*earlier.LAUNCH, "--replicas", 1]
ADDED = {
    "drawing": [*ONE_REPLICA, "--ranks", 2, "--", "added.py", "drawing"],
    **{kind: [sys.executable, "added.py", kind] for kind in ("decorated", "penalties", "logging")},
    "bucket": [*ONE_REPLICA, "--checkpoints", f"s3://{PREFIX}", "--ranks-per-node", 1, "--interface", "lo"],
}


@contextmanager
def empty_bucket():
    """Yield a client of an S3 server on loopback, which the environment names meanwhile."""
    import s3fs

    with (
        tempfile.TemporaryDirectory() as objects,
        closing(S3Server(Path(objects))) as server,
        mock.patch.dict(os.environ, server.variables),
    ):
        server.make_bucket()
        yield s3fs.S3FileSystem(endpoint_url=server.direct, skip_instance_cache=True)


@contextmanager
def started(folder, requeues=0):
    folder.mkdir(exist_ok=True)
    shutil.copy(TRAINING, folder / "added.py")
    command = ADDED[folder.name]
    variables = earlier.slurm(requeues) if folder.name in ("decorated", "penalties") else {}
    with ExitStack() as stack:
        if folder.name == "bucket":
            port, variables = free_port(), {"FTHSDP_TOKEN": "0" * 32}
            command = [*command, "--port", port, "--store-port", free_port()]
            node = [*FTHSDP, "node", f"127.0.0.1:{port}", "--host", "gpu-1", "--", "added.py", "bucket"]
            stack.enter_context(earlier.running(folder, node, **variables))
        yield stack.enter_context(earlier.running(folder, command, **variables))


def finish(folder, requeues=1):
    with started(folder, requeues) as process:
        assert process.wait(earlier.TIMEOUT_S) == 0
    return earlier.final_weights(folder)


def preempt(folder, step):
    with started(folder) as process:
        earlier.terminate_in(folder, step, [process])


def job(folder):
    """Store a job. Return its last step, and the weights of a run without an interruption."""
    reported = {}
    match folder.name:
        case "drawing" | "logging":
            reported["weights"] = finish(folder)
            shutil.rmtree(folder)
            preempt(folder, 6)
        case "decorated":
            folder.mkdir()
            (folder / "break-7").touch()
            finish(folder, requeues=0)
            (folder / "break-7").unlink()
        case "penalties":
            preempt(folder, 18)
        case "bucket":
            with empty_bucket() as bucket:
                preempt(folder, 2)
                shutil.rmtree(folder / "run")
                preempt(folder, 6)
                bucket.get(PREFIX, str(folder / "objects"), recursive=True)
    (folder / "added.py").unlink()
    shutil.rmtree(folder / "__pycache__", ignore_errors=True)
    return reported | {"step": earlier.updates(folder)[-1]}


def store(out, sources):
    return {kind: job(out / kind) for kind in ADDED} | earlier.store(out, sources)


def main(sources, here):
    out = STORED_ROOT
    out.mkdir()
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, out)
        earlier.pack(out, store(out, sources), here / "stored-4d971896")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), Path(sys.argv[2]).resolve())
