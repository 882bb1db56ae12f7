"""``fthsdp doctor``: checks one or two hosts before a job (docs/gpus.md)."""
