"""Delivers an operator's commands (``fthsdp tell``), such as save, stop or roll back, to a job."""
