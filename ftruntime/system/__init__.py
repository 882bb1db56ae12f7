"""What every folder needs of the operating system and of Python: files, threads, memory and imports."""
