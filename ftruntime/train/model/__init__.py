"""Inspects the script's model: its device, its parallel layout, and the buckets of its gradients."""
