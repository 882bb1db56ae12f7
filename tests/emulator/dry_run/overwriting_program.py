"""Trains, and then replaces or deletes each file of ``TRAINED`` in another way. An argument names a further
file, which a shell appends to."""

import gzip
import os
import pickle
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

TRAINED = """last.pt best.pt state.pkl renamed.pt adapter.safetensors rotated-1.pt rotated-2.pt removed.pt
export/model.safetensors export/config.json out/checkpoint-100/model.bin out/checkpoint-100/state.json
out/latest.txt moved.pt copied.pt model.ts model.pt2 model.pt.gz model.tar.gz arrays.safetensors arrays.npy
../.cache/trainer/last.pt""".split()

if __name__ == "__main__":
    import numpy as np
    import safetensors.numpy
    import torch
    from safetensors.torch import load_file, save_file

    model = torch.nn.Linear(8, 8).to("cuda" if torch.cuda.is_available() else "cpu")
    optimizer = torch.optim.SGD(model.parameters())
    for _ in range(3):
        model(torch.ones(8, device=model.weight.device)).sum().backward()
        optimizer.step()
    if os.environ.get("RANK", "0") == "0":
        placeholders = torch.randn(4096, 4096, dtype=torch.bfloat16, device=model.weight.device)
        large = {"large": placeholders, **model.state_dict(), "steps": torch.arange(3), "none": torch.ones(0)}
        if "FTHSDP_REHEARSAL" in os.environ:
            for save, load, name in (
                (torch.save, torch.load, "a.pt"),
                (save_file, load_file, "a.safetensors"),
            ):
                save(large, name)
                for found in map(os.stat, (name, shutil.copy(name, "copy"))):
                    assert found.st_blocks * 512 < 1 << 20 < found.st_size
                loaded = load(name)
                assert loaded.pop("large").shape == placeholders.shape
                small = {name: large[name] for name in large if name != "large"}
                torch.testing.assert_close(loaded, small, check_device=False)
        weights = model.cpu().state_dict()
        shutil.rmtree("out/checkpoint-100")
        Path("out/latest.txt").write_text("3")
        os.replace("rotated-2.pt", "rotated-3.pt")
        os.replace("rotated-1.pt", "rotated-2.pt")
        for name in ("rotated-1.pt", "draft", "last.pt", os.path.expanduser("~/.cache/trainer/last.pt")):
            torch.save(weights, name)
        os.replace("draft", "renamed.pt")
        shutil.copyfile("renamed.pt", "best.pt")
        Path("state.pkl").write_bytes(pickle.dumps(weights))
        Path("export/config.json").write_text("{}")
        os.remove("export/model.safetensors")
        save_file(weights, "export/model.safetensors")
        save_file(weights, "adapter.safetensors")
        subprocess.run("rm removed.pt && cp last.pt copied.pt && mv last.pt moved.pt", shell=True, check=True)
        torch._C.PyTorchFileWriter("model.ts").write_end_of_file()  # native code opens the file
        torch.export.save(torch.export.export(model, (torch.ones(8),)), "model.pt2")
        with gzip.open("model.pt.gz", "wb") as file:
            torch.save(weights, file)
        with tarfile.open("model.tar.gz", "w:gz") as archive:
            archive.add("model.pt.gz")
        safetensors.numpy.save_file({"bias": weights["bias"].numpy()}, "arrays.safetensors")
        np.save("arrays.npy", weights["bias"].numpy())
        if sys.argv[1:]:
            os.system(f"echo more >> {sys.argv[1]}")
