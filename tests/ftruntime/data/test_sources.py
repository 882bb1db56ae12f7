"""Every source of samples that is shipped does what any must."""

from pathlib import Path

import numpy as np
import pytest

from conformance.samples import SampleSourceConformance
from emulator.virtual.devices.corpus import FakerCorpus
from ftruntime.data import TextFileCorpus


def faker_corpus():
    return FakerCorpus(3, ("en_US", "ja_JP"), streams=8)


@pytest.mark.quick
class TestFakerCorpus(SampleSourceConformance):
    capabilities = frozenset({"importable"})
    maker = "tests.ftruntime.data.test_sources:faker_corpus"

    @pytest.fixture
    def make(self):
        return faker_corpus


def text_corpus():
    return TextFileCorpus(Path(__file__), streams=8, document_bytes=64)


class TestTextFileCorpus(SampleSourceConformance):
    capabilities = frozenset({"importable"})
    maker = "tests.ftruntime.data.test_sources:text_corpus"

    @pytest.fixture
    def make(self):
        return text_corpus


@pytest.mark.slow
class TestTokenFile(SampleSourceConformance):
    capabilities, distinct = frozenset({"importable"}), 100

    @pytest.fixture
    def make(self, tmp_path):
        from ftruntime.train.feeds import TokenFile

        np.arange(60_000, dtype=np.uint16).tofile(tmp_path / "train.bin")
        return lambda: TokenFile(tmp_path / "train.bin", 64)
