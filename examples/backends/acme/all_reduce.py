"""An all-reduce through files, for replicas on one host: ``FTHSDP_SUMS=files``. Slow, short and correct."""

import shutil
import tempfile
import time
from pathlib import Path

import numpy as np
import torch

from ftruntime.ftar.waiting import as_they_come, check_given_up, failure
from ftruntime.protocol.errors import ErrorClass


class FileAllReduce:
    """Each member has an inbox folder. All send their gradients to all, and add them in the same order."""

    notices = False  # the job gives a round up when a member dies

    def __init__(self, me, options):
        self.me, self.dtype = me, getattr(torch, options.dtype)
        self.timeout_s = options.config.timeouts.chunk
        self.inboxes = {me: Path(tempfile.mkdtemp(prefix="acme-"))}
        self.card = bytes(self.inboxes[me])

    def meet(self, peer, card):
        self.inboxes[peer] = Path(card.decode())

    def all_reduce(self, wanted):
        for file in self.inboxes[self.me].glob("*.ready"):
            if int(file.name.partition("-")[0]) < wanted.round:
                file.unlink()
        for bucket in as_they_come(wanted):
            total = wanted.sums[bucket]
            own = torch.zeros_like(total) if wanted.grads is None else wanted.grads[bucket]
            files = self.exchange(wanted, bucket, own.cpu().numpy().tobytes())
            if len(total):
                parts = [torch.from_numpy(np.fromfile(file, np.uint8)).view(self.dtype) for file in files]
                total.view(self.dtype).copy_(sum(parts))
        self.exchange(wanted, "done", b"")  # so that the sums outlive this member

    def exchange(self, wanted, topic, content):
        """Send ``content`` to all members. Returns the files that they sent, in the order of the members."""
        names = {member: f"{wanted.round}-{topic}-{member.replica}" for member in wanted.members}
        for member in wanted.members:
            file = self.inboxes[member] / names[self.me]
            try:
                file.write_bytes(content)
                file.rename(f"{file}.ready")
            except OSError as error:
                raise failure(ErrorClass.PEER_LOST, str(error), (member.replica,)) from None
        files = {member: self.inboxes[self.me] / f"{name}.ready" for member, name in names.items()}
        deadline = time.monotonic() + self.timeout_s + wanted.patience_s
        while absent := tuple(member.replica for member, file in files.items() if not file.exists()):
            check_given_up(wanted.given_up)
            if time.monotonic() > deadline:
                raise failure(ErrorClass.PEER_LOST, f"nothing came from replicas {absent}", absent)
            time.sleep(0.002)
        return list(files.values())

    def close(self):
        shutil.rmtree(self.inboxes[self.me], ignore_errors=True)
