"""Decides whether a starting process joins a running job, resumes a saved one, or begins a new one."""
