"""FTAR, the fault-tolerant all-reduce, implemented with GPU kernels and one-sided writes (ftar/README.md).

These terms are used throughout the package:

    wire   a transport with one-sided writes, such as RDMA (``transport/wire.py``)
    card   the connection details that a member publishes, so that other members can reach it
    slot   a registered buffer for one chunk. A member has C send slots and C receive slots of S bytes
    grant  the permission, given to the left neighbour for one round, to write into the receive slots
    give   to produce a chunk for the right neighbour; to *take* is to consume one from the left
"""
