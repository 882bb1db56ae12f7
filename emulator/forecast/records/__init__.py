"""Reads logs of real failures: spreadsheet tables, Slurm accounting, Kubernetes events and kernel logs."""
