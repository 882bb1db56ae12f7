"""The discrete-event scheduler, and the hash function behind reproducible random numbers."""
