"""Polls the transport and the kernel in C++, so that no chunk passes through Python."""
