"""A virtual operating system below Python's standard library. It imports nothing of the runtime."""
