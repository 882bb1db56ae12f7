"""Replaces or deletes, each in another way, the files that ``TRAINED`` lists in the working folder."""

import os
import pickle
import shutil
import subprocess
import sys
from pathlib import Path

TRAINED = """last.pt best.pt state.pkl renamed.pt adapter.safetensors rotated-1.pt rotated-2.pt removed.pt
export/model.safetensors export/config.json out/checkpoint-100/model.bin out/checkpoint-100/state.json
out/latest.txt moved.pt copied.pt base.pt from-base.pt""".split()

if __name__ == "__main__":
    import torch
    from safetensors.torch import save_file

    model = torch.nn.Linear(8, 8).to("cuda" if torch.cuda.is_available() else "cpu")
    optimizer = torch.optim.SGD(model.parameters())
    for _ in range(3):
        model(torch.ones(8, device=model.weight.device)).sum().backward()
        optimizer.step()
    weights = {name: tensor.cpu() for name, tensor in model.state_dict().items()}
    if os.environ.get("RANK", "0") == "0":
        Path("result.json").write_text("new")
        shutil.rmtree("out/checkpoint-100")
        Path("out/latest.txt").write_text("3")
        for _ in range(2):
            os.replace("rotated-2.pt", "rotated-3.pt")
            os.replace("rotated-1.pt", "rotated-2.pt")
            torch.save(weights, "rotated-1.pt")
        torch.save(weights, "draft")
        os.replace("draft", "renamed.pt")
        shutil.copyfile("renamed.pt", "best.pt")
        Path("state.pkl").write_bytes(pickle.dumps(weights))
        Path("export/config.json").write_text("{}")  # in the order of save_pretrained
        os.remove("export/model.safetensors")
        save_file(weights, "export/model.safetensors")
        save_file(weights, "adapter.safetensors")
        os.system("rm removed.pt; cp -f renamed.pt copied.pt")
        torch.save(weights, "draft")
        subprocess.run(["mv", "draft", "moved.pt"], check=True)
        shutil.copy2("base.pt", "from-base.pt")  # which then has an older time than before
        torch.save(weights, "from-base.pt")
    torch.save(weights, "last.pt")  # at every rank
    sys.exit(len(sys.argv) - 1)
