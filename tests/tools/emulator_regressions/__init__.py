"""Regression schedules: randomly drawn faults that each once broke the emulator (README.md here)."""

from .regressions import Regression, regressions

__all__ = ["Regression", "regressions"]
