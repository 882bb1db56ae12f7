"""Mock GPUs, a network model and a consensus store in virtual time, and their driver."""

import ftruntime  # noqa: F401 -- first: it may bring the compiled core in place of modules here
