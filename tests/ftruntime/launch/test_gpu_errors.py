"""The launcher finds a GPU's error in a rank's output, whatever follows it."""

import contextlib

import pytest

from ftruntime.launch.ranks.error_output import ErrorOutput
from ftruntime.wire import Loop

ECC = "CUDA error: uncorrectable ECC error encountered"
LAUNCH = "CUDA error: unspecified launch failure"
WATCHDOG = "  what():  [PG ID 0 Rank 2] Process group watchdog thread terminated with exception: "
FRAME = "frame #6: <unknown function> + 0x94ac3\n"


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        (f"{WATCHDOG}{LAUNCH}\n{FRAME}", LAUNCH),
        (f"{WATCHDOG}{ECC}\n{FRAME * 1000}", ECC),
        (f"RuntimeError: {ECC}\nValueError: in the handler\n", ECC),
        ("no uncorrectable ECC error so far\nValueError: a bug\n", "ValueError: a bug"),
    ],
    ids=["abort", "long stack traces", "later error", "the script's own words"],
)
def test_the_last_error_of_a_rank(output, expected, tmp_path):
    with contextlib.closing(ErrorOutput(Loop(), tmp_path)) as errors:
        with errors.file("rank", 0) as file:
            file.write(output.encode())
        assert errors.last("rank") == expected
