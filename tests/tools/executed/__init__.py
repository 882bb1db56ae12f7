"""Measures which branches of the runtime the conformance suite executes under faults (CONTRIBUTING.md)."""
