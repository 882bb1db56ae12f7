"""Plays stories until the time is up, and keeps the first of each kind that breaks a promise."""

import contextlib
import tempfile
import time
from collections import Counter

from .stories import Broken, Story


def search(kind, seeds, seconds=float("inf")):
    """Return what the stories of ``seeds`` have counted on a ``kind`` of site, and their findings."""
    counts, findings, end_s = Counter(), {}, time.monotonic() + seconds
    with kind.patched():
        for seed in seeds:
            if time.monotonic() > end_s:
                break
            with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
                try:
                    counts += Story(seed, kind.Site(), kind.WAYS).play()
                except Broken as broken:
                    findings.setdefault(broken.args[0], f"seed {seed}\n{broken.args[1]}")
                    counts["broken"] += 1
            counts["stories"] += 1
    return counts, findings
