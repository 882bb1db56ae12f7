"""Speeds up an emulation without approximating it, by running ranks that behave identically only once."""
