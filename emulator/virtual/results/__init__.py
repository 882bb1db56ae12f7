"""Writing and reading the results of a run."""
