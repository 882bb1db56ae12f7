"""Serves and dials the TCPStores through which ranks meet."""
