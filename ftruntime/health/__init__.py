"""How a rank shows its launcher that it advances, and why it has failed. It imports no torch."""
