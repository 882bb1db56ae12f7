"""Fixtures for the job of real processes that most driver tests use."""

from __future__ import annotations

import pytest

from .cluster import CONFIG, Cluster


@pytest.fixture
def config():
    """Of ``cluster``; a file that wants another one gives its own."""
    return CONFIG


@pytest.fixture
def cluster(tmp_path, config):
    made = Cluster(tmp_path, config)
    yield made
    made.close()
