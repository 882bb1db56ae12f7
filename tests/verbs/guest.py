"""Runs a command in a QEMU guest whose kernel has Soft-RoCE, and exits with its status.

    python -m tests.verbs.guest FOLDER COMMAND...

``.ci/verbs`` has unpacked Debian's packages into FOLDER. The guest has no network device to the outside. It
reads this checkout, its Python and /usr, and can write only to FOLDER/results, which is its /results.
"""

import compileall
import lzma
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from ftruntime.ftar.native.loop import library
from ftruntime.system.native import cache_folder
from tests.processes import ROOT

MODULES = ("virtio_pci", "9pnet_virtio", "9p", "bridge", "veth", "crc32_generic", "rdma_rxe")
LIBRARIES = ("lib/x86_64-linux-gnu", "usr/lib/x86_64-linux-gnu", "usr/lib/x86_64-linux-gnu/libibverbs")
LIMIT_S = 75 * 60


def library_path(packages):
    return os.pathsep.join(str(packages / folder) for folder in LIBRARIES)


def kernel_modules(packages):
    """Return the code of ``MODULES`` and of what they depend on, in the order of loading."""
    files = {file.name.removesuffix(".ko.xz").replace("-", "_"): file for file in packages.rglob("*.ko.xz")}
    ordered = {}

    def add(name):
        if name in files and name not in ordered:  # those without a file are built in
            code = lzma.decompress(files[name].read_bytes())
            for other in re.search(rb"\0depends=([^\0]*)", code)[1].decode().split(","):
                add(other.replace("-", "_"))
            ordered[name] = code

    for name in MODULES:
        add(name)
    return list(ordered.values())


def shared_folders(packages):
    """Return the folders that the guest may read, by their tags."""
    needed = {Path("/usr"), Path(sys.prefix), Path(sys.base_prefix), ROOT, packages, cache_folder()}
    needed |= {Path(entry) for entry in sys.path if entry.endswith("site-packages")}  # of other environments
    outermost = sorted(folder for folder in needed if needed.isdisjoint(folder.parents))
    return {f"share{number}": folder for number, folder in enumerate(outermost)}


def script(packages, command):
    variables = {
        "PATH": f"{packages}/bin:{packages}/usr/bin:/usr/bin",
        "LD_LIBRARY_PATH": library_path(packages),
        # The libibverbs in nixl's wheel cannot load the system's providers.
        "LD_PRELOAD": "libibverbs.so.1",
        "FTHSDP_CACHE": cache_folder(),
        "FTHSDP_COMPILED": "off",
        "HOME": "/tmp",
        "NO_COLOR": 1,
        "OMP_NUM_THREADS": 1,
        "IN_VERBS_GUEST": 1,
    }
    words = ["env", *(f"{name}={value}" for name, value in variables.items()), *command]
    return f"cd {shlex.quote(str(ROOT))} && {shlex.join(words)}\n"


def initramfs(packages, command):
    """Return the archive of the guest's root folder."""
    busybox = packages / "bin/busybox"
    texts = {
        "command": script(packages, command),
        "shares": "".join(f"{tag} {folder}\n" for tag, folder in shared_folders(packages).items()),
        "etc/hosts": "127.0.0.1 localhost guest\n",
        "etc/passwd": "root:x:0:0::/tmp:/bin/sh\n",
        "etc/libibverbs.d/rxe.driver": "driver rxe\n",
    }
    files = {name: text.encode() for name, text in texts.items()}
    files |= {f"modules/{number:02}.ko": code for number, code in enumerate(kernel_modules(packages))}
    with tempfile.TemporaryDirectory() as root:
        for name, content in files.items():
            Path(root, name).parent.mkdir(parents=True, exist_ok=True)
            Path(root, name).write_bytes(content)
        shutil.copy(busybox, root)
        shutil.copy(Path(__file__).with_name("init"), root)
        names = subprocess.check_output([busybox, "find", "."], cwd=root)
        return subprocess.check_output([busybox, "cpio", "-o", "-H", "newc"], cwd=root, input=names)


def boot(packages, archive, results):
    shares = [f"path={results},mount_tag=results"]
    shares += [
        f"path={folder},mount_tag={tag},readonly=on" for tag, folder in shared_folders(packages).items()
    ]
    qemu = [
        packages / "usr/bin/qemu-system-x86_64",
        *("-L", packages / "usr/share/qemu", "-L", packages / "usr/share/seabios"),
        *("-nodefaults", "-nic", "none", "-display", "none", "-serial", "stdio", "-no-reboot"),
        # NumPy needs SSE4.2, and wider vectors are slow to emulate.
        *("-accel", "tcg", "-cpu", "Westmere", "-m", "4G"),
        # An instruction takes 1 ns by the guest's clock, so slow emulation runs into no timeout.
        *("-icount", "shift=0"),
        *("-kernel", next(packages.glob("boot/vmlinuz-*")), "-initrd", archive),
        # With fixed addresses, QEMU translates the code of a library once for all processes.
        *("-append", "console=ttyS0 quiet panic=-1 mitigations=off tsc=reliable norandmaps"),
    ]
    for share in shares:
        qemu += ["-virtfs", f"local,{share},security_model=none,multidevs=remap"]
    variables = {
        "LD_LIBRARY_PATH": library_path(packages),
        "QEMU_MODULE_DIR": packages / "usr/lib/x86_64-linux-gnu/qemu",
    }
    subprocess.run(qemu, env=variables, stdin=subprocess.DEVNULL, check=True, timeout=LIMIT_S)


def main(folder, command):
    # The guest would take minutes to compile these, and could not store them.
    library()
    for package in ("conformance", "emulator", "faultinject", "fthsdp", "ftruntime"):
        compileall.compile_dir(ROOT / package, quiet=1)
    results = folder / "results"
    shutil.rmtree(results, ignore_errors=True)
    results.mkdir()
    archive = folder / "initramfs.cpio"
    archive.write_bytes(initramfs(folder / "packages", command))
    boot(folder / "packages", archive, results)
    if not (results / "status").exists():
        sys.exit("the guest has ended before its command: see its output above")
    sys.exit(int((results / "status").read_text()))


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute(), sys.argv[2:])
