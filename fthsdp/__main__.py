"""Runs the command line as ``python -m fthsdp``, for environments whose scripts are not on the PATH."""

from fthsdp.cli import main

if __name__ == "__main__":
    main()
