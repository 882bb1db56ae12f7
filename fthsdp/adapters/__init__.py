"""Parts of the adapters for training frameworks (docs/frameworks.md)."""
