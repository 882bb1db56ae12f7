"""``fthsdp tell``: sends an operator's command, such as save or stop, to a job (docs/operate.md)."""

import difflib
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple

import click

from ftruntime.control.leader_requests import tell_leaders
from ftruntime.control.operator_orders import Operator, OrderFailed
from ftruntime.launch.nodes.host_records import HostRecords
from ftruntime.protocol.errors import ConfigError
from ftruntime.stores.query import Connect, Unreachable, connect

HEARD_S: Final = 5.0  # time for every live replica to report what it knows after the store was lost
EXAMPLES = """\b
Examples:
  fthsdp tell run save --keep              # a checkpoint now, which is never deleted
  fthsdp tell run stop                     # end after this step; the same launch continues later
  fthsdp tell run skip 1210 1260           # after a loss spike: never train these samples again ...
  fthsdp tell run go-back 1200             # ... and roll back to a checkpoint from before them
  fthsdp tell run leave --replica 2        # it leaves between two rounds, and is started anew
  fthsdp tell run exclude --host gpu-17    # for maintenance; admit takes it back
  fthsdp tell run rebuild                  # the store came back empty, and a replica is gone for good
  FTHSDP_TOKEN=... fthsdp tell host:29600 leave --replica 0 --job llama
"""


class Word(NamedTuple):
    """Describes a ``fthsdp tell`` subcommand: how many step numbers it takes, its usage and its options."""

    steps: tuple[int, ...] = (0,)
    usage: str = ""
    options: tuple[str, ...] = ()


WORDS: Final = {
    "leave": Word(options=("--replica",)),
    "rebuild": Word(options=("--replica",)),
    "grow": Word(options=("--replica",)),
    "revive": Word(options=("--replica",)),
    "exclude": Word(options=("--host",)),
    "admit": Word(options=("--host",)),
    "save": Word(options=("--keep", "--no-wait")),
    "stop": Word((0, 1), "[STEP]"),
    "continue": Word(),
    "go-back": Word((1,), "STEP", ("--no-verify",)),
    "forget": Word((1,), "STEP"),
    "skip": Word((1, 2), "FIRST [LAST]"),
}
TO_LEADERS: Final = ("leave", "rebuild", "grow")


@click.command(epilog=EXAMPLES)
@click.argument("where", metavar="STORE|RUN")
@click.argument("word", type=click.Choice(list(WORDS)), metavar="COMMAND")
@click.argument("steps", type=click.IntRange(0, 2**62), nargs=-1, metavar="[STEP]...")
@click.option("--replica", type=click.IntRange(0), multiple=True, help="The command's replica. Repeatable.")
@click.option("--host", multiple=True, help="The command's host. Repeatable.")
@click.option("--keep", is_flag=True, help="With save: make it a milestone, which is never deleted.")
@click.option("--no-wait", is_flag=True, help="With save: return before the checkpoint is written.")
@click.option("--no-verify", is_flag=True, help="With go-back: do not read the checkpoint first.")
@click.option("--job", default="job", show_default=True, help="Name of the job; a run's folder knows it.")
def tell(where: str, word: str, steps: tuple[int, ...], job: str, **options: Any) -> None:
    """Send a command to a training job.

    \b
    save               write a checkpoint now, and wait for it
    stop [STEP]        end the job after this step, or after STEP, with a checkpoint
    continue           cancel a stop; fthsdp launch does that itself
    go-back STEP       roll back to the checkpoint of STEP; 0 is the initial state
    skip FIRST [LAST]  never again train the samples of these steps
    forget STEP        never roll back to the checkpoint of STEP, nor wait for it
    revive             restart a --replica that is out of retries
    exclude, admit     exclude a --host, or admit it again; a replica leaves it between two steps
    leave              restart a --replica between two steps, so that none is lost
    grow               restart a shrunk replica between two steps, with more GPUs
    rebuild            refill a store that lost its data, without the missing replicas

    RUN is the folder of a run; with it, go-back, skip and forget also work while the job is not running.
    STORE names the job's store as FTHSDP_STORE does, with the job's token in FTHSDP_TOKEN.

    Exit status: 0 the command was accepted; 1 it did not arrive, or has failed; 2 bad input.
    """
    _check(word, steps, [f"--{name.replace('_', '-')}" for name, value in options.items() if value])
    replicas, hosts = options["replica"], options["host"]
    try:
        if hosts:
            sys.exit(_tell_hosts(Path(where), word, hosts))
        at = connect(where, job)
        if word in TO_LEADERS:
            sys.exit(_ask_leaders(at, where, word, replicas))
        operator = Operator(at, Path(where) if Path(where).is_dir() else None, os.environ)
        orders: dict[str, Callable[[], None]] = {
            "revive": lambda: operator.revive(replicas),
            "save": lambda: operator.save(options["keep"], wait=not options["no_wait"]),
            "stop": lambda: operator.stop(*steps),
            "continue": operator.proceed,
            "go-back": lambda: operator.go_back(steps[0], verify=not options["no_verify"]),
            "forget": lambda: operator.forget(steps[0]),
            "skip": lambda: operator.skip(steps[0], steps[-1]),
        }
        orders[word]()
    except ConfigError as error:
        raise click.UsageError(str(error)) from None
    except (Unreachable, OrderFailed, OSError) as error:
        sys.exit(f"fthsdp tell: {error}")


def _check(word: str, steps: tuple[int, ...], options: list[str]) -> None:
    takes = WORDS[word]
    if len(steps) not in takes.steps:
        raise click.UsageError(f"{word} got {len(steps)} steps: write {f'{word} {takes.usage}'.strip()}")
    for option in options:
        if option not in takes.options:
            raise click.UsageError(f"{word} takes no {option}: leave it out")
    if word in ("leave", "revive") and "--replica" not in options:
        raise click.UsageError(f"{word} needs a replica: name one with --replica")
    if "--host" in takes.options and not options:
        raise click.UsageError(f"{word} needs a host: name one with --host")


def _tell_hosts(folder: Path, word: str, hosts: tuple[str, ...]) -> int:
    """Exclude ``hosts`` from the job or readmit them (``word`` is "exclude" or "admit"), and return the exit
    status. This updates the hosts' records in ``folder``, which the launcher reads every second."""
    records = HostRecords(folder)
    if not (known := sorted(records.known())):
        raise ConfigError(f"{folder} knows no host: {word} needs the folder of a run that nodes have joined")
    for host in sorted(set(hosts) - set(known)):
        (closest,) = difflib.get_close_matches(host, known, 1, 0)
        raise ConfigError(f"no host {host!r} has joined this job: did you mean {closest!r}?")
    for host in hosts:
        if word == "exclude":
            records.write(host, excluded_by="operator", reason="an operator has excluded it")
            print(f"host {host} is excluded until it is admitted")
        else:
            unless = ", unless its check still fails" if records[host].excluded_by == "check" else ""
            records.write(host, excluded_by="", reason="", suspect=False)
            print(f"host {host} is admitted{unless}")
    return 0


def _ask_leaders(at: Connect, where: str, word: str, replicas: tuple[int, ...]) -> int:
    """Send the command ``word`` to the leaders, print their replies, and return the exit status."""
    if word == "rebuild":
        time.sleep(HEARD_S)  # a replica that has not reported by then is left out of the rebuild (!)
    answers = tell_leaders(at, word, replicas)
    for replica in sorted({*answers, *replicas}):
        said = answers.get(replica, "its address is not known")
        print(
            f"replica {replica}: {said or 'the command is accepted'}", file=sys.stderr if said else sys.stdout
        )
    if not answers:
        print(f"fthsdp tell: no leader was found by the store at {where}", file=sys.stderr)
    return 0 if "" in answers.values() else 1
