"""Connects a rank to other ranks and to operators."""
