"""Regression schedules: randomly drawn faults that each once broke the emulator (README.md here)."""

from .exhibits import Exhibit, exhibits

__all__ = ["Exhibit", "exhibits"]
