"""Run a command on mock GPUs: `python tests/mock_cuda/run.py [--unless-real] COMMAND...`. See README.md."""

import argparse
import hashlib
import os
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

HERE = Path(__file__).resolve().parent
BUILD_DIRECTORY = HERE.parents[1] / "out" / "mock_cuda"
LIST_GPUS = "from torch import cuda; print(*map(cuda.get_device_name, range(cuda.device_count())), sep=', ')"


def real_gpus() -> str:
    """Return the names of the GPUs that torch finds on this machine."""
    if not any(Path(driver).exists() for driver in ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")):
        return ""
    return subprocess.check_output([sys.executable, "-c", LIST_GPUS], text=True).strip()


def include_directories() -> list[Path]:
    """Return the directories of the CUDA headers, which come with the wheels that torch depends on."""
    packages = Path(find_spec("torch").origin).parents[1]
    directories = [packages / "nvidia/cu13/include", packages / "triton/backends/nvidia/include"]
    if not all(directory.is_dir() for directory in directories):
        sys.exit("The mock needs Linux and torch's CUDA 13 build, which `make setup` installs there.")
    return directories


def build_library() -> Path:
    """Compile the runtime, unless these sources have been compiled before."""
    files = sorted((HERE / "runtime").iterdir())
    digest = hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()[:12]
    library = BUILD_DIRECTORY / f"libcuda-{digest}.so"
    if library.exists():
        return library
    if not shutil.which("g++"):
        sys.exit("The mock needs a C++ compiler: install g++ (Debian: apt-get install g++).")
    BUILD_DIRECTORY.mkdir(parents=True, exist_ok=True)
    unfinished = library.with_suffix(f".{os.getpid()}")
    # With the driver's soname, the preloaded library also answers torch's dlopen("libcuda.so.1").
    command = ["g++", "-std=c++23", "-O1", "-shared", "-fPIC", "-Wl,-soname,libcuda.so.1,-Bsymbolic"]
    command += [f"-I{directory}" for directory in include_directories()]
    command += [file for file in files if file.suffix == ".cpp"]
    subprocess.run([*command, "-ldl", "-o", unfinished], check=True)
    return unfinished.replace(library)


def prepend(variable: str, path: Path) -> None:
    os.environ[variable] = os.pathsep.join(filter(None, [str(path), os.environ.get(variable)]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--unless-real", action="store_true", help="use real GPUs if there are any, and say which"
    )
    parser.add_argument("command", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    if not options.command:
        parser.error("the command is missing")
    if options.unless_real and (names := real_gpus()):
        print(f"Running on real GPUs: {names}", flush=True)
    else:
        if options.unless_real:
            print("Running on mock CUDA (tests/mock_cuda), as this machine has no GPU.", flush=True)
        prepend("LD_PRELOAD", build_library())
        prepend("PYTHONPATH", HERE / "python")
        os.environ["USE_HUB_KERNELS"] = "NO"  # Transformers would download kernels that cannot run here
    prepend("PATH", Path(sys.executable).parent)
    os.execvp(options.command[0], options.command)


if __name__ == "__main__":
    main()
