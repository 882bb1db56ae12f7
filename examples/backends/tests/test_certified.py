"""In a copy of this package: pip install . && pytest --certified"""

from typing import ClassVar

import numpy as np
import pytest
from acme.tokens import MappedTokens

from conformance.allreduce import AllReduceConformance
from conformance.samples import SampleSourceConformance
from conformance.stores import ConsensusStoreConformance, Served


class TestSqlite(ConsensusStoreConformance):
    capabilities = frozenset({"durable", "seats"})
    does_not_apply: ClassVar = {"relayed": "it is a file"}

    @pytest.fixture
    def served(self, tmp_path):
        return Served.at(f"sqlite://{tmp_path}/job.db")


class TestMappedTokens(SampleSourceConformance):
    capabilities = frozenset({"importable"})
    distinct = 100

    @pytest.fixture
    def make(self, tmp_path):
        path = tmp_path / "train.bin"
        np.arange(60_000, dtype=np.uint16).tofile(path)
        return lambda: MappedTokens(path, length=64, streams=8)


class TestFiles(AllReduceConformance):
    capabilities = frozenset({"bfloat16", "float16", "names"})
    sums = "files"
