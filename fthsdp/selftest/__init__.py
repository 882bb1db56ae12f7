"""Commands that test fthsdp itself."""
