"""The command lines of ``fthsdp launch`` and ``fthsdp node``."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import click
import msgspec
from click.core import ParameterSource

from ftruntime.observe import echo, log_as, say, say_error
from ftruntime.observe.stderr import never_blocking
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.sizes import (
    MOST_PROCESSES,
    MOST_RANKS,
    MOST_REPLICAS,
    is_whole_number,
    refusal_of_size,
)
from ftruntime.stores import FORMS
from ftruntime.system.command_line import Amount
from ftruntime.wire import Endpoint, Loop

from .job import LaunchedJob, Options
from .nodes.node import Node, Site
from .ranks.local_ranks import StartRank, check_script
from .ranks.parent_death import bound
from .ranks.signals import on_notice
from .ranks.torchrun import Torchrun
from .rules.supervisor import TRIES
from .torchrun_options import NOTICE, Translation, translate

SETTINGS = {"show_default": True, "help_option_names": ["-h", "--help"]}
NODE = "import sys; from ftruntime.launch.command import own_node; sys.exit(own_node(*sys.argv[1:]))"
job_option = click.option("--job", default=Options.job, help="Name of the job.")


def _replica_range(context: click.Context, option: click.Parameter, given: str) -> int:
    """Parse ``--replicas N`` or ``MIN:MAX``. Return N or MAX, and store MIN in the option
    ``min_replicas``.
    """
    numbers = [
        int(click.IntRange(1, MOST_REPLICAS)(part, option, context) or 0) for part in given.split(":", 1)
    ]
    if numbers[0] > numbers[-1]:
        raise click.BadParameter(f"{given} begins with the larger number: write MIN:MAX")
    context.params["min_replicas"] = numbers[0] if len(numbers) > 1 else 0
    return numbers[-1]


class LaunchCommand(click.Command):
    """A command that also takes torchrun's options."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        options = [one for one in self.get_params(ctx) if isinstance(one, click.Option)]
        flags = [name for one in options if one.is_flag for name in one.opts]
        names = [name for one in options for name in one.opts]
        ctx.meta[__name__] = found = translate(args, names, flags, ctx.with_resource(contextlib.ExitStack()))
        is_untranslated = found.arguments is args  # which a line with --resume before its script never is
        rest = super().parse_args(ctx, found.arguments)
        if is_untranslated and ctx.params.get("resume"):
            raise click.UsageError("--resume follows the script: if it is the script's, write -- before that")
        return rest

    def invoke(self, ctx: click.Context) -> Any:
        """Run the launcher. If the same command runs on several hosts, each of them runs a node."""
        found: Translation = ctx.meta[__name__]
        for note in found.notes:
            say(note)
        if found.notice_s:
            os.environ[NOTICE] = found.notice_s
        given, line = ctx.params, found.line
        given["keeps_replicas"] = ctx.get_parameter_source("replicas") is ParameterSource.DEFAULT
        is_default = ctx.get_parameter_source("folder") is ParameterSource.DEFAULT
        given.update(is_default_folder=is_default, script=given["command"])
        if line is not None:
            # The folder of a script without a Trainer holds nothing that it needs, except with --resume.
            given.update(torchrun=line, any_folder=line.is_plain and is_default and not given["resume"])
        if not found.head:
            return super().invoke(ctx)
        at, token = launcher_and_token(str(Endpoint(found.head, given["port"])))
        try:
            check_script(given["command"], line)
        except ConfigError as error:
            raise click.UsageError(str(error)) from None
        if not found.is_head:
            return run_node(at, token, given["job"], given["interface"], given["command"], line=line)
        encoded = msgspec.json.encode(line).decode()
        arguments = [str(at), given["job"], given["interface"], encoded, *given["command"]]
        # In a session of its own, the node gets no Ctrl-C. The launcher ends it.
        own = subprocess.Popen(bound([sys.executable, "-c", NODE, *arguments]), start_new_session=True)
        given["command"] = ()
        try:
            return super().invoke(ctx)
        finally:
            own.terminate()
            own.wait()


@click.command(cls=LaunchCommand, context_settings=SETTINGS)
@click.option(
    "--replicas",
    default=str(Options.replicas),
    callback=_replica_range,
    metavar="N|MIN:MAX",
    help="Replicas of the job, which multiply its batch. Without it, a stored job keeps its number. "
    "With MIN:MAX, as many as there are hosts for, with the batch of MAX.",
)
@click.option("--ranks", type=click.IntRange(1, MOST_RANKS), default=Options.ranks, help="Ranks per replica.")
@click.option(
    "--folder",
    type=click.Path(path_type=Path),
    default=Options.folder,
    metavar="DIRECTORY",
    help="For event logs, checkpoints and the store. Name it to continue its job after a change.",
)
@click.option(
    "--begin-with",
    type=click.Path(path_type=Path),
    help="A checkpoint of another job, or a folder of them. Replicas and ranks may differ from that job.",
)
@click.option("--checkpoints", default="", help="Keep checkpoints in this folder, or at s3://BUCKET/PREFIX.")
@job_option
@click.option("--store", default="", help=f"Use this external consensus store: {FORMS}.")
@click.option(
    "--store-port",
    type=click.IntRange(0, 65535),
    default=0,
    help="Port of the store. 0: any free one; with nodes, --port plus 1.",
)
@click.option("--history", is_flag=True, help="Keep all logs, so that fthsdp check works for a long job.")
@click.option(
    "--rest",
    type=Amount(0, 1e6),
    help="Restart backoff in seconds. By default 0 after a first failure, and then 1, 2, 4 and so on.",
)
@click.option(
    "--tries",
    type=click.IntRange(0),
    help=f"Retry limit for failures at the start, or without progress. By default {TRIES}; 0: none.",
)
@click.option(
    "--max-restarts",
    type=click.IntRange(0),
    help="Most restarts of a replica. With a Trainer, preemptions do not count. Default: no limit.",
)
@click.option(
    "--resume",
    default="",
    metavar="ARGUMENTS",
    help="Added to a script without a Trainer once it has a checkpoint. {file}, {folder} and {step} name the "
    "newest complete one.",
)
@click.option(
    "--ranks-per-node",
    type=click.IntRange(0),
    default=0,
    help="Run this many ranks on each host that joins with fthsdp node. 0: all on this machine.",
)
@click.option(
    "--on-gpu-loss",
    type=click.Choice(["restart", "shrink"]),
    default=Options.on_gpu_loss,
    help="shrink: without a spare, the replica trains on with fewer ranks until the GPU is back.",
)
@click.option("--interface", default="", help="Interface, network or address to listen at; else loopback.")
@click.option("--port", type=click.IntRange(1, 65534), default=Options.port, help="The port for nodes.")
@click.argument("command", nargs=-1, metavar="-- SCRIPT [ARGUMENTS]")
def launch(**options: Any) -> int:
    """Run a training job and restart the replicas that fail. SIGTERM or Ctrl-C saves its state.

    torchrun's options and PET_ variables work too. The script of one replica
    needs no change (docs/unchanged-script.md).

    Exit status: 0 trained to the end; 1 failed, or interrupted with its last step saved; 2 bad input;
    3 ended or interrupted, but its last step could not be saved.

    \b
    Examples:
      fthsdp launch --nproc-per-node 8 train.py --lr 3e-4
      fthsdp launch --replicas 3 --ranks 2 -- examples/train_lm.py --steps 200
      fthsdp launch --replicas 5 --folder more --begin-with run/checkpoints -- train.py
      fthsdp launch --replicas 4 --ranks 16 --ranks-per-node 8 --interface eth0
    """
    given = Options(**options)
    if refusal := refusal_of_size(given.replicas, given.ranks):
        raise click.UsageError(refusal)
    if (local := given.ranks_per_node or given.replicas * given.ranks) > MOST_PROCESSES:
        remedy = f"give a --ranks-per-node of at most {MOST_PROCESSES:,}, or try this size with fthsdp run"
        raise click.UsageError(f"{local:,} ranks are too many for one host: {remedy}")
    return run_job(given)


@never_blocking()
def run_job(options: Options, start_rank: StartRank | None = None) -> int:
    """Run the job that ``options`` describe, and return the command's exit status."""
    if os.getpid() == 1:  # in a container, SIGTERM would be ignored while the launcher waits to start
        signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(1))
    try:
        job = LaunchedJob(options, start_rank)
        job.run()
        return job.status
    except (ConfigError, OSError) as error:
        echo(f"the job does not start: {error}")
        return 2 if isinstance(error, ConfigError) else 1


@click.command(context_settings=SETTINGS)
@click.argument("launcher", metavar="HOST:PORT")
@job_option
@click.option("--interface", default="", help="Where ranks listen; else on the route to the launcher.")
@click.option("--host", default="", envvar="FTHSDP_HOST", help="Name of this machine; else its host name.")
@click.option("--place", default="", help="Topology, as building-1.rack-7; else from Slurm and NVLink.")
@click.option("--check", default="", help="Health check: a shell command that fails on a bad host.")
@click.argument("command", nargs=-1, required=True, metavar="-- SCRIPT [ARGUMENTS]")
def node(launcher: str, job: str, interface: str, command: tuple[str, ...], **site: str) -> int:
    """Offer this host to the launcher at HOST:PORT. It runs ranks, or waits as a spare.

    FTHSDP_TOKEN must be the launcher's. SIGTERM moves the replica away from this host between two steps.

    Exit status: 0 the job has trained to the end; 1 it has not; 2 bad input.

    \b
    Examples:
      fthsdp node head:29650 -- examples/train_lm.py --steps 200
      fthsdp node head:29650 --place east.rack-7 --check 'dcgmi diag -r 1' -- train.py
    """
    at, token = launcher_and_token(launcher)
    return run_node(at, token, job, interface, command, **site)


def own_node(launcher: str, job: str, interface: str, line: str, *command: str) -> int:
    """Run the node of the host whose torchrun ``line``, given as JSON, also runs the launcher."""
    at, token = launcher_and_token(launcher)
    return run_node(at, token, job, interface, command, line=msgspec.json.decode(line, type=Torchrun | None))


def launcher_and_token(launcher: str) -> tuple[Endpoint, str]:
    """Return the address in a node's argument, and its token. Raises click.UsageError."""
    host, _, port = launcher.rpartition(":")
    if not (host and is_whole_number(port) and 0 < int(port) < 65536):
        raise click.UsageError(f"{launcher!r} is no HOST:PORT: name the launcher, as head:{Options.port}")
    if not (token := os.environ.get("FTHSDP_TOKEN")):
        raise click.UsageError("FTHSDP_TOKEN is not set: give the launcher and all nodes the same secret")
    return Endpoint(host.strip("[]"), int(port)), token


@never_blocking()
def run_node(
    at: Endpoint, token: str, job: str, interface: str, command: tuple[str, ...], **more: Any
) -> int:
    """Run a node of the launcher ``at``, and return the command's exit status. ``more`` goes to ``Node``,
    or to its ``Site``."""
    log_as("node")
    loop, site = Loop(), Site(*(more.pop(name, "") for name in Site._fields))
    if site.host:
        os.environ["FTHSDP_HOST"] = site.host  # for the reports of its ranks
    try:
        with contextlib.closing(Node(loop, at, token, job, command, site, interface, **more)) as this:
            on_notice(loop, this.give_notice, more["line"].signal_numbers if more.get("line") else ())
            loop.run()
    except (ConfigError, OSError) as error:
        say_error(f"the node stops: {error}")
        return 2 if isinstance(error, ConfigError) else 1
    return this.status
