"""The guides can be found by the usual terms, and their scripts do what the text says."""

import json
import os
import re
import subprocess
import sys
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from queue import Queue

import pytest
import torch

from tests.browser import kept_open, needs_a_browser

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parent.parent
TERMS = {
    "two-phase commit": "dry-runs",
    "MTBF": "forecasts",
    "preemption": "checkpoints",
    "async checkpoint": "checkpoints",
    "loss spike": "checkpoints",
    "quorum": "cluster",
    "sbatch": "cluster",
    "OOM": "dry-runs",
    "gradient accumulation": "convert",
    "gradient clipping": "convert",
    "RNG": "convert",
    "export weights": "checkpoints",
    "NCCL timeout": "operate",
    "LoRA": "frameworks",
    "fault injection": "crash-test",
}
# It types each term into the manual's search, and posts the first result of each.
READER = """<!doctype html><iframe src="index.html" width="1400" height="900"></iframe><script>
const until = async (found) => {
  while (!found()) await new Promise((done) => setTimeout(done, 20));
};
onload = async () => {
  const page = frames[0].document, field = page.querySelector(".md-search__input"), first = {};
  const summary = () => page.querySelector(".md-search-result__meta").textContent;
  const link = () => page.querySelector(".md-search-result__link");
  const type = (text) => {
    field.focus();
    field.value = text;
    field.dispatchEvent(new KeyboardEvent("keyup"));
  };
  for (const term of TERMS) {
    type("");
    await until(() => summary().includes("Type to start") && !link());
    type(term);
    await until(() => link() || summary().includes("No matching"));
    first[term] = link()?.pathname ?? null;
  }
  fetch("/", { method: "POST", body: JSON.stringify(first) });
};
</script>"""


@needs_a_browser
def test_the_first_search_result_for_a_usual_term_is_its_guide(tmp_path):
    site, posted = tmp_path / "site", Queue()
    build = [sys.executable, "-m", "mkdocs", "build", "--strict", "--quiet", "--site-dir", str(site)]
    subprocess.run(build, cwd=ROOT, check=True)
    (site / "reader.html").write_text(READER.replace("TERMS", json.dumps(list(TERMS))))

    class Handler(SimpleHTTPRequestHandler):
        def do_POST(self):
            posted.put(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))

    with ThreadingHTTPServer(("127.0.0.1", 0), partial(Handler, directory=site)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            with kept_open(f"http://127.0.0.1:{server.server_port}/reader.html", tmp_path):
                first = posted.get(timeout=300)
        finally:
            server.shutdown()
    assert first == {term: f"/docs/{guide}.html" for term, guide in TERMS.items()}


def _blocks(guide, kind):
    text = (ROOT / f"docs/{guide}.md").read_text(encoding="utf-8")
    return re.findall(rf"^```{kind}\n(.*?)^```$", text, re.M | re.S)


def _run(command, folder):
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    return subprocess.run(
        command, shell=True, cwd=folder, env=environment, capture_output=True, text=True, timeout=600
    )


@pytest.mark.filterwarnings("ignore:torch.distributed is")  # dcp.load without a process group
def test_the_converted_script_logs_once_and_keeps_its_best_loss(tmp_path, monkeypatch):
    (tmp_path / "train.py").write_text(_blocks("convert", "python")[0])
    ran = _run(_blocks("convert", "sh")[0], tmp_path)
    assert ran.returncode == 0, ran.stderr
    logged = re.findall(r"^step (\d+): loss \S+, best (\S+)$", ran.stdout, re.M)
    assert [step for step, _ in logged] == ["100", "200", "300"]
    assert float(logged[-1][1]) < float(logged[0][1])
    assert (tmp_path / "best.pt").exists() and ran.stdout.count("last validation loss") == 1

    monkeypatch.chdir(tmp_path)
    (path,) = tmp_path.glob("run/checkpoints/*/step-300-*")
    (export,) = [block for block in _blocks("checkpoints", "python") if "dcp.load" in block]
    exec(export, {"torch": torch, "model": torch.nn.Linear(16, 1), "path": path})
    torch.testing.assert_close(torch.load("weights.pt"), torch.load("last.pt"), rtol=0, atol=0)


def test_the_crash_test_finds_the_guides_bug_and_passes_its_fix(tmp_path):
    script, command = _blocks("crash-test", "python")[0], _blocks("crash-test", "sh")[0]
    (tmp_path / "plain.py").write_text(script)
    broken = _run(command, tmp_path)
    assert broken.returncode == 1 and "StepLR.last_epoch" in broken.stdout, broken.stderr
    (tmp_path / "plain.py").write_text(script.replace("parts = {", 'parts = {"scheduler": scheduler, '))
    fixed = _run(command, tmp_path)
    assert fixed.returncode == 0, fixed.stdout
