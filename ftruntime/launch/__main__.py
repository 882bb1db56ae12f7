"""``python -m ftruntime.launch``: the same as ``fthsdp launch``."""

import sys

import click

from ftruntime.observe import echo

from .command import launch


def main(given: list[str] | None = None) -> int:
    """Run ``fthsdp launch`` with the arguments ``given``, and return its exit status."""
    try:
        return int(launch.main(given, "python -m ftruntime.launch", standalone_mode=False))
    except click.ClickException as error:
        echo(f"the job does not start: {error.format_message()}")
        return 2
    except click.Abort:
        return 130


if __name__ == "__main__":
    sys.exit(main())
