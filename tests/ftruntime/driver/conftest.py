"""Fixtures for the job of real processes that most driver tests use."""

import pytest

from .cluster import CONFIG, Cluster, hasty


@pytest.fixture
def config():
    """Of ``cluster``; a file that wants another one gives its own."""
    return CONFIG


@pytest.fixture
def cluster(request, tmp_path, config):
    made = Cluster(tmp_path, hasty(config) if request.node.get_closest_marker("real_time") else config)
    yield made
    made.close()
