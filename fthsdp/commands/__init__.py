"""One file for each command of ``fthsdp``. Those that test fthsdp itself are in ``fthsdp.selftest``."""
