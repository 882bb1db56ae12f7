"""Sends the messages of ranks, launchers and nodes through the logger ``fthsdp`` (docs/operate.md)."""

import logging
import os
import re
from typing import Final

from .stderr import off_loop, plain, write

FORMAT: Final = "%(asctime)s.%(msecs)03d %(levelname)s [%(origin)s] %(message)s"
PREFIX: Final = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3} ([A-Z]+) \[fthsdp[^\]\n]*\] ")


class _ToStandardError(logging.Handler):
    def handle(self, record: logging.LogRecord) -> bool:
        """Write ``record`` without the handler's lock, which a thread whose write blocks would keep."""
        vars(record).setdefault("origin", "fthsdp")  # a script may use the logger too
        write(self.format(record) + "\n")
        return True


_handler = _ToStandardError()
_handler.setFormatter(logging.Formatter(FORMAT, "%Y-%m-%d %H:%M:%S"))
_logger = logging.getLogger("fthsdp")
_logger.addHandler(_handler)
_logger.propagate = False  # or a script that calls ``basicConfig`` would print each line twice
_logger.setLevel(_logger.level or logging.INFO)
_role = ""


def log_as(role: str) -> None:
    """Name this process in its messages, as "launcher" or "node"."""
    global _role
    _role = role


def _log(level: int, line: str) -> None:
    replica, position = os.environ.get("FTHSDP_REPLICA"), os.environ.get("RANK")
    rank = f"replica {replica} rank {position}" if replica and position else ""
    origin = f"fthsdp {_role or rank}".rstrip()
    record = _logger.makeRecord("fthsdp", level, "", 0, plain(line), (), None, extra={"origin": origin})
    if _logger.isEnabledFor(level):
        off_loop(lambda: _logger.handle(record), len(line))
    # ``dictConfig`` disables the loggers that it does not name, and launchers read the errors of their ranks.
    elif level >= logging.ERROR or (_logger.disabled and level >= _logger.level):
        _handler.handle(record)


def inform(line: str) -> None:
    """Log an ordinary event of a job."""
    _log(logging.INFO, line)


def say(line: str) -> None:
    """Log a warning: something has gone wrong, or needs the user's attention."""
    _log(logging.WARNING, line)


def say_error(line: str) -> None:
    """Log why a process or the job ends. No setting of ``logging`` hides that."""
    _log(logging.ERROR, line)


def echo(text: str) -> None:
    """Write what is no log message to standard error: a stack, or a command's answer to its user."""
    write(plain(text) + "\n")
