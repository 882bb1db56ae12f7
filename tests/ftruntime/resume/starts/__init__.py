"""Searches for a sequence of starts that breaks a promise of ``ftruntime/resume/table.py``."""
