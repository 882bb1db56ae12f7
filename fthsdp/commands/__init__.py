"""One file for each command of ``fthsdp``."""
