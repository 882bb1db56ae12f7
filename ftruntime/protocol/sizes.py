"""The largest input that fthsdp accepts (docs/commands.md). A mistyped number or a wrong file would otherwise
fill the memory before anything says what is wrong."""

from typing import Final

MOST_REPLICAS: Final = 1 << 16
MOST_RANKS: Final = 1 << 24  # of a whole job
MOST_STREAMS: Final = 1 << 20  # each head has a number for each
MOST_PROCESSES: Final = 1024  # that one option starts on one machine
MOST_PARTS: Final = 1 << 16  # slots, ranges or scalars of a rank
MOST_CHUNKS: Final = 1 << 20  # of an emulated rank's gradients
MOST_AMOUNT: Final = 10**12  # seconds, GiB and the like in an emulation or a fault, so products stay finite
MOST_INTEGER: Final = (1 << 63) - 1  # any other; logs have 64 bits, and scripts write sys.maxsize for "never"

MOST_SETTINGS_MIB: Final = 1  # a file that is typed
MOST_FILE_MIB: Final = 64  # a schedule or a report
MOST_LOG_MIB: Final = 128  # a log of failures
MOST_TRACE_MIB: Final = 1024  # a profiler's trace
MOST_LINE_CHARACTERS: Final = 1_000_000  # in a log that is not JSON
MOST_ROWS: Final = 5_000_000  # lines or JSON objects, each of which takes memory even if it is empty


def is_whole_number(text: str) -> bool:
    """Return whether ``text`` is only digits, and few enough: ``int`` raises an error for thousands."""
    return text.isdecimal() and len(text) <= len(str(MOST_INTEGER))


def refusal_of_size(replicas: int, ranks_per_replica: int) -> str:
    """Return why no job is so large, or "" if one may be."""
    if replicas > MOST_REPLICAS:
        return f"replicas is {replicas}: it must be at most {MOST_REPLICAS:,}"
    if replicas * ranks_per_replica > MOST_RANKS:
        return f"{replicas} x {ranks_per_replica} ranks are too many: a job has at most {MOST_RANKS:,}"
    return ""
