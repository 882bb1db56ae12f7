"""One job run by several processes, on one machine or on more (emulator/virtual/README.md)."""
