"""The scratch folder of dry runs and crash tests, with shells and small programs in place of a training."""

import contextlib
import json
import os
import shlex
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest

from emulator.dry_run.scratch import copy_commands, kernel, mirror, setup
from ftruntime.launch.hook import hook_variables
from ftruntime.protocol.errors import ConfigError
from tests.emulator.dry_run.users_files import LARGE, snapshot

# The version of Landlock, and whether system calls are held. A kernel that has more can act as each of these.
KERNELS = {"new": (3, True), "5.15": (1, True), "5.5": (0, True), "nested": (3, False), "bare": (0, False)}
GUARDED = ["new", "5.15", "5.5"]
SUPERVISOR = """
import json, os, sys, warnings
from emulator.dry_run.scratch import folder, guard, kernel
kernel.landlock_version = lambda: int(sys.argv[1])
serving = guard.Guard()
warnings.simplefilter('ignore', DeprecationWarning)  # of a fork beside the guard's thread, in __main__
if (child := os.fork()) == 0:
    serving.confine(folder.Scratch(*json.loads(sys.argv[2])))
    os.execvpe("bash", ["bash", "-ec", sys.argv[4]], json.loads(sys.argv[3]))
sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


class User:
    """A home folder with a project in it, and a volume elsewhere."""

    def __init__(self, folder, monkeypatch):
        self.all, self.run = folder / "user", folder / "run"
        self.home, self.volume = self.all / "home", self.all / "volume"
        self.project = self.home / "code/project"
        self._monkeypatch = monkeypatch
        for name in ("out/last.pt", "out/step-9/model.pt", *(f"many/{n}/x.pt" for n in range(4))):
            self.put(self.project / name, LARGE)
        for file in (self.home / ".cache/trainer/last.pt", self.volume / "last.pt"):
            self.put(file, LARGE)
        self.put(self.project / "config.json", b"{}")
        self.put(self.home / "data.txt", b"rows")
        (self.project / "out/latest").symlink_to("step-9")
        (self.project / "linked").symlink_to(self.volume)
        monkeypatch.setenv("HOME", str(self.home))
        monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(folder / "inductor"))
        for name in ("XDG_CACHE_HOME", "FTHSDP_CACHE", "HF_HOME", "TORCH_HOME", *setup.CACHE_VARIABLES):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setattr(mirror, "FOLDER_ENTRIES", 6)  # so that "many" is a link

    def put(self, file, content):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)
        os.utime(file, (1e9, 1e9))

    def make(self, name="new"):
        self.landlock, is_held = KERNELS[name]
        if kernel.landlock_version() < self.landlock or (is_held and not kernel.can_hold_calls()):
            pytest.skip("this kernel is too old")
        self.scratch = setup.plan(self.run, self.project, self.run.with_name("tmp"))._replace(is_held=is_held)
        with self._monkeypatch.context() as patch:
            patch.setattr(kernel, "landlock_version", lambda: self.landlock)
            setup.make(self.scratch, ["train.py"])
        self.before = snapshot(self.all)
        return self.scratch

    def shell(self, line):
        """Run ``line`` in the scratch folder, and return its output. It must change no file of the user's."""
        variables = os.environ | hook_variables("json") | setup.variables(self.scratch, os.environ)
        words = [str(self.landlock), json.dumps(self.scratch), json.dumps(variables), line]
        done = subprocess.run(
            [sys.executable, "-c", SUPERVISOR, *words], cwd=self.scratch.work, capture_output=True, text=True
        )
        assert snapshot(self.all) == self.before
        self.status, self.notes = done.returncode, setup.read_notes(self.run)
        return done.stdout + done.stderr

    def python(self, program):
        return self.shell(shlex.join([sys.executable, "-c", program]))


@pytest.fixture
def user(tmp_path, monkeypatch):
    return User(tmp_path, monkeypatch)


@pytest.mark.parametrize("name", [*GUARDED, "bare"])
def test_a_shell_reads_the_users_files_and_writes_its_own(user, name):
    work = user.make(name).work
    output = user.shell("""
        cat ../../data.txt; readlink out/latest; echo said > /dev/stdout
        echo new > out/last.pt; echo more >> out/latest/model.pt; cp out/last.pt many/0/x.pt
        truncate -s 5 many/1/x.pt; touch many/2/x.pt; chmod 600 many/2/x.pt; rm -r many/3
        mkdir -p new/deep; mv config.json new/deep/; ln many/2/x.pt hard; echo x > hard
        echo x > $(mktemp); rm $(mktemp -p /dev/shm)
    """)
    assert (output, user.status, user.notes.refused) == ("rowsstep-9\nsaid\n", 0, [])
    assert (work / "many/0/x.pt").read_text() == "new\n" and (work / "many/1/x.pt").stat().st_size == 5
    assert (work / "out/step-9/model.pt").read_bytes() == LARGE + b"more\n"
    assert (work / "new/deep/config.json").exists() and not (work / "many/3").exists()
    assert bool(user.notes.gaps) == (not user.landlock)


@pytest.mark.parametrize("name", KERNELS)
def test_python_writes_through_every_kind_of_link(user, name):
    user.make(name)
    output = user.python("""if 1:
        import os, pathlib, shutil
        shutil.rmtree("many/0")
        shutil.rmtree("many")
        for name in ("out/last.pt", "linked/last.pt", "~/.cache/trainer/last.pt", "../project/config.json"):
            pathlib.Path(name).expanduser().resolve().write_text("new")
            print(pathlib.Path(name).expanduser().read_text())
    """)
    assert (output, user.notes.refused) == ("new\n" * 4, [])


@pytest.mark.parametrize("name", GUARDED)
@pytest.mark.parametrize(
    "command", ["echo x > {}", "rm {}", "mv {} here", "mv config.json {}", "truncate -s 0 {}", "ln {} hard"]
)
def test_a_write_of_a_shell_outside_is_refused_and_named(user, name, command):
    user.make(name)
    user.shell(command.format(user.volume / "last.pt"))
    assert user.status and user.notes.refused == [str(user.volume / "last.pt")]


@pytest.mark.parametrize("name", KERNELS)
def test_a_write_of_python_to_the_real_working_folder_is_refused_even_if_the_script_goes_on(user, name):
    user.make(name)
    file = user.project / "config.json"
    user.python(f"import contextlib\nwith contextlib.suppress(OSError): open('{file}', 'w')")
    refusal = user.notes.refusal(has_failed=False)
    assert user.status == 0 and str(file) in refusal and "relative path" in refusal


def test_landlock_alone_stops_a_shell(user):
    user.make("nested")
    user.shell("echo x > out/last.pt")
    assert user.status and "not named" in user.notes.lines[0]


def test_calls_that_would_change_nothing_are_no_refusals(user):
    user.make()
    user.shell(f"mkdir -p {user.volume} many; rm -f {user.volume}/absent; ! echo x > {user.volume}/a/b")
    assert (user.status, user.notes.refused) == (0, []) and (user.scratch.work / "many").is_symlink()


def test_caches_grow_but_keep_their_checkpoints(user, monkeypatch):
    monkeypatch.setenv("HF_HUB_CACHE", str(cache := user.run.with_name("not") / "yet"))
    user.put(cache / "runs/pytorch_model.bin", LARGE)
    user.make()
    user.shell("""
        echo x > $TORCHINDUCTOR_CACHE_DIR/graph
        cd $HF_HUB_CACHE; echo x > new.pt; mv new.pt model.pt; ! mv runs other
    """)
    assert (user.status, user.notes.refused) == (0, [str(cache / "runs")])
    assert (cache / "model.pt").exists() and (user.run.with_name("inductor") / "graph").exists()


def test_checkpoints_beside_the_caches_of_hugging_face_go_into_the_mirror(user, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(home := user.run.with_name("hf")))
    user.make()
    user.shell("mkdir $HF_HOME/run; echo x > $HF_HOME/run/model.pt; echo x > $HF_HOME/hub/blob")
    assert (user.status, user.notes.refused) == (0, [])
    assert (home / "hub/blob").exists() and not (home / "run").exists()


def test_a_cache_that_contains_the_project_is_not_writable(user, monkeypatch):
    monkeypatch.setenv("HF_HUB_CACHE", str(user.home))
    assert str(user.home) not in user.make().caches


def test_a_query_of_a_database_outside_is_no_refusal_unless_the_script_fails(user):
    with contextlib.closing(sqlite3.connect(file := user.volume / "index.db")) as database:
        database.execute("CREATE TABLE rows (x)")
    user.make()
    output = user.python(
        f"import sqlite3; print(sqlite3.connect('{file}').execute('SELECT * FROM rows').fetchall())"
    )
    assert (output, user.notes.refusal(has_failed=False)) == ("[]\n", "")
    assert str(file) in user.notes.refusal(has_failed=True)


def test_git_finds_a_clean_repository_clean(user):
    git = "git -c user.name=u -c user.email=u@example.com"
    subprocess.run(
        f"git init -q && git add . && {git} commit -qm all", shell=True, cwd=user.project, check=True
    )
    user.make()
    output = user.shell("git status --porcelain; git describe --always --dirty")
    assert (len(output.split()), "dirty" in output, user.notes.refused) == (1, False, [])


def test_a_write_into_a_large_dataset_hides_none_of_its_files(user):
    for number in range(2001):  # above the limit that the guard's process has
        (user.project / f"many/0/{number}.jpg").touch()
    user.make()
    assert user.shell("touch many/index.lock; find many -name '*.jpg' | wc -l") == "2001\n"


def test_folders_keep_their_times(user):
    os.utime(user.project / "out/step-9", (1e9, 1e9))
    assert (user.make().work / "out/step-9").stat().st_mtime == 1e9


def test_the_runs_folder_may_lie_among_the_users_runs_and_keeps_only_what_was_written(user):
    user.put(user.project / "runs/real/last.pt", LARGE)
    user.run = user.project / "runs/dry"
    scratch = user.make()
    assert [path.name for path in (scratch.work / "runs").iterdir()] == ["real"]
    (scratch.work / "out/zeros.npy").write_bytes(bytes(8 << 20))
    assert setup.keep_written(user.run) == scratch.work / "out"
    (kept,) = (path for path in user.run.rglob("*") if path.is_symlink() or path.is_file())
    assert kept.read_bytes() == bytes(8 << 20) and kept.stat().st_blocks < 64


def test_a_folder_is_mirrored_whole_or_as_one_link(user):
    work = user.make().work
    assert len(list((work / "many").rglob("*.pt"))) == 4 and (work / "many").is_symlink()
    assert not (work / "out").is_symlink() and (work / "out/last.pt").is_symlink()


def test_a_second_host_keeps_what_the_script_has_written_and_sees_an_edit(user):
    scratch = user.make()
    user.shell("echo new > out/last.pt")
    (user.project / "config.json").write_text("edited")
    setup.make(scratch, [])
    assert [(scratch.work / name).read_text() for name in ("out/last.pt", "config.json")] == [
        "new\n",
        "edited",
    ]


def test_a_bare_kernel_refuses_a_folder_that_is_too_large_to_copy(user, monkeypatch):
    monkeypatch.setattr(setup, "WHOLE_COPY_BYTES", 3 * len(LARGE))
    with pytest.raises(ConfigError, match=f"cannot protect the files in {user.project}"):
        user.make("bare")
    assert not user.run.exists()


def test_absolute_paths_into_the_users_folder_lead_into_the_mirror(user):
    scratch, other = user.make(), f"{user.project}-other"
    assert scratch.relocated([f"--out={user.project}/out", other]) == [f"--out={scratch.work}/out", other]


def test_a_copying_command_runs_only_if_it_reads(user, monkeypatch):
    (tools := user.run.with_name("tools")).mkdir()
    (tools / "aws").write_text('#!/bin/sh\necho ran "$@"\n')
    (tools / "aws").chmod(0o700)
    monkeypatch.setenv("PATH", f"{tools}:{os.environ['PATH']}")
    user.make()
    output = user.shell(
        "aws s3 sync s3://b/data data; aws s3 cp out/last.pt s3://b/x; echo x | aws s3 cp - s3://b/y"
    )
    assert (output, user.status) == ("ran s3 sync s3://b/data data\n", 0)
    assert user.notes.lines == ["These uploads were dropped: aws s3://b/x, aws s3://b/y"]


READS = """aws s3 cp s3://b/x here --quiet
aws --endpoint-url http://host:9000 s3 sync s3://b/x here --exclude *.tmp
aws s3 cp --region west s3://b/x --quiet here
aws s3 cp s3://b/x -
aws s3 ls s3://b
aws s3api get-object --bucket b --key x here
aws --version
gsutil -m cp -r gs://b/x gs://b/y out
gcloud storage cat gs://b/x
rclone copy remote:b/x out
rclone copy out other
rsync -a host:data/ out
rsync -a out/ other
hf download team/model
git stash push
git describe --dirty""".splitlines()
WRITES = """aws s3 cp out s3://b/x --recursive --acl private
aws s3 sync --acl private out s3://b/x
aws s3 cp s3://b/x s3://b/y
aws s3 mv s3://b/x here
aws s3 rm s3://b/x --exclude list
aws s3api put-object --bucket b --key config --body out
gsutil cp -I gs://b/x
gsutil -m rsync -r out gs://b/x
gcloud storage cp out gs://b/x
s5cmd cp o* s3://b/x --concurrency 8
rclone sync out remote:b/x
rclone --config config copy out remote:b/x
gsutil -m cp config gs://b/x
rclone delete remote:b/x
rsync -a --remove-source-files host:data/ out
scp out user@host:models
azcopy copy out https://account.example/b?sig=secret
hf upload team/model out
wandb sync out
git -C out push origin""".splitlines()


@pytest.mark.parametrize("line", [*READS, *WRITES])
def test_uploads_are_told_from_downloads(line, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("out").mkdir()
    name, *arguments = line.split()
    assert (copy_commands.upload_in(name, arguments) is not None) == (line in WRITES)
