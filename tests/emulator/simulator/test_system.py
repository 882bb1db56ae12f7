"""Runs small programs on Linux and on the virtual operating system, and expects what Linux does."""

import subprocess
import sys
from pathlib import Path

import pytest

VIRTUAL = """
import os, sys
real_exit, real_output = os._exit, sys.stdout
from emulator.simulator.system import install, processes
from emulator.simulator.system.console import output_of
from emulator.simulator.system.disk import ROOT, File, disk
from emulator.simulator.system.kernel import Host, kernel
install.install()
install.boot(0)
disk.put(f"{ROOT}/program.py", File(sys.argv[1].encode()))
process = processes.start(Host("host", "127.0.0.1"), lambda: processes.run_python(["", "program.py"]), {})
kernel.run(process)
print(*output_of(process, 1).lines, *output_of(process).lines, sep="\\n", file=real_output, flush=True)
real_exit(process.status)
"""
PRELUDE = """
import atexit, errno, fcntl, os, selectors, signal, socket, subprocess, sys, threading, time
from pathlib import Path
def show(call, *arguments):
    try:
        print(call(*arguments))
    except OSError as error:
        print(errno.errorcode[error.errno])
"""
PROGRAMS = {
    "files": """
for name in "ab":
    os.mkdir(name)
    Path(name, "file").write_text(name)
show(os.rename, "a", "b"), show(os.rmdir, "a"), show(os.unlink, "a"), show(os.mkdir, "c/d")
show(os.link, "a/file", "b/file"), show(open, "a/file", "x"), show(os.stat, "a/file/below"), show(open, "a")
with open("a/file", "ab", 0) as first, open("a/file", "rb") as second:
    os.replace("a/file", "b/file")
    first.write(b"more")
    fcntl.flock(first, fcntl.LOCK_EX), show(fcntl.flock, second, fcntl.LOCK_SH | fcntl.LOCK_NB)
    print(second.read(), first.tell(), sorted(map(str, Path().glob("*/*"))))
""",
    "sockets": """
def ready(end, event=selectors.EVENT_READ):
    selector = selectors.DefaultSelector()
    selector.register(end, event)
    return selector.select(30) and end
def dial():
    end = socket.socket()
    end.setblocking(False), end.connect_ex(address)
    print(ready(end, selectors.EVENT_WRITE).getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
    return end
server = socket.socket()
server.bind(("127.0.0.1", 0)), server.listen()
address = server.getsockname()
show(socket.socket().bind, address)
client, accepted = dial(), ready(server).accept()[0]
show(client.recv, 1), accepted.send(b"x"), accepted.close(), server.close()
show(ready(client).recv, 9), show(ready(client).recv, 9), dial()
""",
    "signals and exits": """
Path("child.py").write_text("import time\\ntry: time.sleep(99)\\nfinally: open('unwound', 'w')")
child = subprocess.Popen([sys.executable, "child.py"])
time.sleep(0.6), child.terminate()
print(child.wait(), os.path.exists("unwound"))
atexit.register(print, "atexit")
threading._register_atexit(print, "threads end")
threading.Thread(target=lambda: (threading.main_thread().join(), print("awaited"))).start()
threading.Thread(target=time.sleep, args=[99], daemon=True).start()
signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
os.kill(os.getpid(), signal.SIGTERM), time.sleep(99)
""",
}


def run(*words, folder=Path(__file__).parents[3]):
    done = subprocess.run(
        [sys.executable, "-c", *words], cwd=folder, capture_output=True, text=True, timeout=120
    )
    assert not done.stderr
    return done.returncode, done.stdout


@pytest.mark.parametrize("topic", PROGRAMS)
def test_a_program_sees_the_same_as_on_linux(topic, tmp_path):
    assert run(VIRTUAL, PRELUDE + PROGRAMS[topic]) == run(PRELUDE + PROGRAMS[topic], folder=tmp_path)


def test_a_power_loss_undoes_only_what_was_not_synced_and_real_files_are_safe(tmp_path):
    program = f"""
from emulator.simulator.system.disk import disk, kernel
seen = set()
for name in map(str, range(99)):
    with open(name, "wb", 0) as file:
        file.write(b"a"), os.fsync(file.fileno()), file.write(b"bc")
    os.rename(name, name + ".new")
    disk.lose_cache(kernel.process.host), disk.lose_journal()
    (left,) = filter(Path.exists, [Path(name), Path(name + ".new")])
    seen |= {{left.suffix, left.read_text()}}
print(sorted(seen))
show(open, {str(tmp_path / "real")!r}, "w")
"""
    assert run(VIRTUAL, PRELUDE + program) == (0, "['', '.new', 'a', 'ab', 'abc']\nEROFS\n")


@pytest.mark.parametrize(
    ("keepalive", "user_timeout_s", "seen"),
    [(0, 0, "900 EAGAIN"), (1, 0, "60 ETIMEDOUT"), (1, 95, "100 ETIMEDOUT")],
)
def test_an_idle_connection_to_a_dead_host_times_out_as_its_options_say(keepalive, user_timeout_s, seen):
    program = f"""
from emulator.simulator.system.kernel import Host, kernel
server, client, selector = socket.socket(), socket.socket(), selectors.DefaultSelector()
server.bind(("127.0.0.1", 1)), server.listen()
kernel.hosts["127.0.0.1"], client.host = server.host, Host("other", "127.0.0.2")
client.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, {keepalive})
for name, value in dict(KEEPIDLE=30, KEEPINTVL=10, KEEPCNT=3, USER_TIMEOUT={1000 * user_timeout_s}).items():
    client.setsockopt(socket.IPPROTO_TCP, getattr(socket, "TCP_" + name), value)
client.connect_ex(("127.0.0.1", 1)), time.sleep(17), client.send(b"x"), time.sleep(0.1)
server.host.has_power, began = False, time.monotonic()
selector.register(client, selectors.EVENT_READ), selector.select(900)
print(round(time.monotonic() - began), end=" "), show(client.recv, 1)
"""
    assert run(VIRTUAL, PRELUDE + program) == (0, seen + "\n")
