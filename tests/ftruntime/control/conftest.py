"""The tests of an operator's commands use the driver's job of real processes too."""

from tests.ftruntime.driver.conftest import cluster, config

__all__ = ["cluster", "config"]
