"""A script without torch that records what a launcher gives it. ``DOES`` says what else happens."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

does, rank, restart = os.environ["DOES"], int(os.environ["RANK"]), os.environ["TORCHELASTIC_RESTART_COUNT"]
seen = {**os.environ, "arguments": sys.argv[1:]}
with socket.socket() as probe:
    seen["store listens"] = not probe.connect_ex(("127.0.0.1", int(os.environ["MASTER_PORT"]))) or rank > 0


def record():
    Path(f"draft-{rank}").write_text(json.dumps(seen))
    os.replace(f"draft-{rank}", f"seen-{rank}-{restart}")


def save(number, frame):
    seen["signals"] = [*seen.get("signals", ()), number]
    time.sleep(0.5)  # the other rank is gone by then
    record()
    sys.exit(0)


if rank == 0:
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1):
        signal.signal(number, save)
os.write(1, f"said out {rank}\n".encode())
os.write(2, f"said err {rank}\n".encode())
record()
while len(list(Path().glob(f"seen-*-{restart}"))) < int(os.environ["WORLD_SIZE"]):
    time.sleep(0.02)
if does == "uploads":
    subprocess.Popen("while [ ! -e ended ]; do sleep 0.1; done; touch uploaded", shell=True)
elif does.startswith("exit") and rank:
    sys.exit(int(does.split()[1]))
elif does:
    time.sleep(600)
