"""Serve the embedded store: ``python -m ftruntime.stores.serve --folder store --job name``.

The job's token is read from the environment, FTHSDP_TOKEN, so that no list of processes shows it.
"""

import argparse
import os
import signal
import sys
from pathlib import Path

from ftruntime.health.limits import notice_seconds
from ftruntime.log.clock_names import record_clock
from ftruntime.protocol.errors import ConfigError
from ftruntime.system.file_limit import raise_file_limit
from ftruntime.wire import Loop, checked_token, local_address

from .embedded import EmbeddedStore
from .wal import DamagedLog

POLL_S = 0.1
EXAMPLE = """examples:
  FTHSDP_TOKEN=$(python -c 'import secrets; print(secrets.token_hex(16))') \\
      python -m ftruntime.stores.serve --folder store --job llama --interface eth0 --port 29600
"""


def _arguments(given: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "ftruntime.stores.serve",
        description="Serve the embedded consensus store of a job.",
        epilog=EXAMPLE,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--folder", type=Path, default=Path("store"), help="where the write-ahead log is kept"
    )
    parser.add_argument("--job", default="job", help="name of the job; members of another are refused")
    parser.add_argument("--interface", default="lo", help="interface, network or address to serve at")
    parser.add_argument("--port", type=int, default=29600, help="0: any free port")
    parser.add_argument("--history", action="store_true", help="never shorten the log, so it can be audited")
    return parser.parse_args(given)


def serve(arguments: argparse.Namespace) -> None:
    """Serve until SIGTERM. Prints ``serving HOST PORT`` once it can be reached.

    Raises ConfigError, DamagedLog, OSError."""
    token = checked_token(os.environ.get("FTHSDP_TOKEN", ""))
    raise_file_limit()
    loop, notice_s = Loop(), notice_seconds()
    host = local_address(arguments.interface)
    record_clock(arguments.folder / "store.wal", "store")
    job_id = os.environ.get("FTHSDP_JOB_ID", "")
    embedded = EmbeddedStore(
        loop, arguments.folder, token, arguments.job, host, arguments.port, arguments.history, job_id
    )

    def stop_after_ranks(deadline: float) -> None:
        """Stop once the ranks have left, or at ``deadline`` if they train on. A scheduler signals all
        processes at once, and ranks need the store to record their checkpoint."""
        if embedded.in_use and (loop.now() < deadline or embedded.awaits_save):
            loop.after(POLL_S, lambda: stop_after_ranks(deadline))
        else:
            loop.stop()

    signal.signal(signal.SIGTERM, lambda *_: loop.call(lambda: stop_after_ranks(loop.now() + notice_s)))
    signal.signal(signal.SIGINT, lambda *_: loop.call(loop.stop))
    print(f"serving {embedded.endpoint.host} {embedded.endpoint.port}", flush=True)
    try:
        loop.run()
    finally:
        embedded.close()


def main(given: list[str] | None = None) -> int:
    """Serve a store as the command line says, and return the exit status."""
    try:
        serve(_arguments(given))
    except (ConfigError, DamagedLog, OSError) as error:
        print(f"the store stops: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
