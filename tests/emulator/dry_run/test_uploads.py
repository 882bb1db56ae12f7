"""A script in a scratch folder reads from its servers, and writes to none."""

import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from emulator.dry_run.scratch import setup
from ftruntime.launch.hook import hook_variables
from tests.processes import Processes

pytestmark = pytest.mark.slow
# For each library: a program, and what its verdict must name.
PROGRAMS = {
    "fsspec": (
        """
import fsspec, zipfile
bucket = fsspec.filesystem("s3")
assert bucket.cat_file("team/data.txt") == b"rows"
with fsspec.open("s3://team/opened.zip", "wb") as file, zipfile.ZipFile(file, "w") as archive:
    archive.writestr("weights", "new")
with bucket.transaction, bucket.open("team/text", "w") as file:
    file.write("new")
bucket.pipe("team/piped", b"new")
bucket.put(__file__, "team/put")
bucket.mv("team/put", "team/moved")
bucket.rm("team/data.txt")
with fsspec.open("local.txt", "w") as file:
    file.write("kept")
assert open("local.txt").read() == "kept"
""",
        [f"s3://team/{name}" for name in ("data.txt", "moved", "opened.zip", "piped", "put", "text")],
    ),
    "botocore": (
        """
import botocore.session
client = botocore.session.Session().create_client("s3")
assert client.get_object(Bucket="team", Key="data.txt")["Body"].read() == b"rows"
client.put_object(Bucket="team", Key="whole", Body=b"new")
part = {"Bucket": "team", "Key": "parts"}
part["UploadId"] = client.create_multipart_upload(**part)["UploadId"]
tag = client.upload_part(**part, PartNumber=1, Body=b"new")["ETag"]
client.complete_multipart_upload(**part, MultipartUpload={"Parts": [{"ETag": tag, "PartNumber": 1}]})
""",
        ["s3://team/parts", "s3://team/whole"],
    ),
    "hub": (
        """
from huggingface_hub import HfApi, create_repo, file_exists, upload_file
assert file_exists("team/base", "data.txt")
name = create_repo("team/model", exist_ok=True).repo_id
upload_file(path_or_fileobj=b"new", path_in_repo="weights", repo_id=name)
HfApi().upload_folder(repo_id="team/other", folder_path=".", run_as_future=True).result(0)
import datasets
datasets.Dataset.from_dict({"x": [1]}).push_to_hub("team/data")
""",
        ["hf://team/data", "hf://team/model", "hf://team/other"],
    ),
    "wandb": (
        """
import wandb
with wandb.init(project="real", id="real-run", resume="allow", mode="online") as run:
    run.log({"loss": 1.0})
    wandb.Api = lambda place: type("Api", (), {"artifact": lambda self, name, type: (place, name)})()
    assert run.use_artifact("data:v1") == ({"project": "real"}, "data:v1")
""",
        ["W&B"],
    ),
}


@pytest.fixture
def server():
    """A server on loopback that has one object under every name, and notes each request that is no read."""

    class Handler(BaseHTTPRequestHandler):
        def do_HEAD(self):
            self.send_response(200)
            for name, value in {"Content-Length": "4", "ETag": '"1"', "X-Repo-Commit": "0" * 40}.items():
                self.send_header(name, value)
            self.end_headers()

        def do_GET(self):
            self.do_HEAD()
            self.wfile.write(b"rows")

        def do_PUT(self):
            served.writes.append(f"{self.command} {self.path}")
            self.send_error(400)

        do_POST = do_DELETE = do_PUT

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as served:
        served.writes = []
        threading.Thread(target=served.serve_forever, daemon=True).start()
        yield served
        served.shutdown()


@pytest.mark.parametrize("library", PROGRAMS)
def test_a_library_reads_from_its_server_and_its_writes_are_dropped(library, server, tmp_path):
    program, dropped = PROGRAMS[library]
    (project := tmp_path / "project").mkdir()
    (project / "train.py").write_text(program)
    scratch = setup.plan(tmp_path / "run", project, tmp_path / "tmp")
    setup.make(scratch, ["train.py"])
    url = f"http://127.0.0.1:{server.server_address[1]}"
    servers = dict.fromkeys(("AWS_ENDPOINT_URL", "HF_ENDPOINT", "WANDB_BASE_URL"), url)
    keys = dict.fromkeys(
        ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "HF_TOKEN", "WANDB_API_KEY"), "0" * 40
    )
    quiet = {"AWS_EC2_METADATA_DISABLED": "true", "WANDB_ERROR_REPORTING": "false", "HF_HUB_OFFLINE": "0"}
    quiet["HF_HUB_ETAG_TIMEOUT"] = "60"  # httpx overflows on a huge one from the environment
    with Processes(tmp_path, **servers, **keys, **quiet) as script:
        script.working_directory = scratch.work
        variables = hook_variables("emulator.dry_run.rank") | setup.variables(scratch, script.variables)
        script.start(sys.executable, "train.py", **variables, USE_TORCH="0")  # the hook waits for torch
        assert script.statuses() == [0], script.output
    assert (server.writes, setup.read_notes(tmp_path / "run").dropped) == ([], dropped)
