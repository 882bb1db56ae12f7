"""Checkpoints with and without torch's format are kept as checkpoints must be."""

import numpy as np
import pytest

from conformance.snapshots import Kept, SnapshotStoreConformance
from ftruntime.checkpoints import PlainStorage


@pytest.mark.quick
class TestPlainShelf(SnapshotStoreConformance):
    @pytest.fixture
    def kept(self, tmp_path):
        states = np.random.default_rng(1).integers(0, 256, (3, 5000), np.uint8)
        return Kept(tmp_path, lambda replica: PlainStorage(tmp_path, 0), list(states))


class TestTorchShelf(SnapshotStoreConformance):
    @pytest.fixture
    def kept(self, tmp_path):
        from ftruntime.train.checkpoints.dcp_storage import TorchShelf

        from .test_shelf import flat, trained

        trainees = [trained(steps) for steps in (1, 2, 3)]
        shelves = {}

        def shelf(replica):
            if replica not in shelves:
                shelves[replica] = TorchShelf(tmp_path, trainees[replica], 0, 1, f"{replica}-0")
            return shelves[replica]

        return Kept(tmp_path, shelf, [flat(trainee) for trainee in trainees])
