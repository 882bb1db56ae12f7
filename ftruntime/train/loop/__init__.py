"""Runs one step of the script's loop: microbatches in, gradient buckets out."""
