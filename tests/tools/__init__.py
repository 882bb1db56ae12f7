"""Tools that test only fthsdp itself, and so are not shipped. CONTRIBUTING.md says how to run them."""
