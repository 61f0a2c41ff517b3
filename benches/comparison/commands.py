"""Runs other programs."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
# The caller's connection settings must not apply.
ENVIRONMENT = {
    **{name: os.environ[name] for name in ("PATH", "LD_LIBRARY_PATH") if name in os.environ},
    "LAKEBED_CONFIG_DIR": os.devnull,
    "PGHOST": "127.0.0.1",
    "PGUSER": "postgres",
}


def run(*command: object, text: str = "") -> str:
    words = list(map(str, command))
    ended = subprocess.run(words, input=text, capture_output=True, text=True, env=ENVIRONMENT, cwd="/")
    if ended.returncode:
        sys.exit(f"error: {' '.join(words)} failed:\n{ended.stdout}{ended.stderr}")
    return ended.stdout


def program(build: str, target: Path | None) -> Path:
    """Builds a source directory or a commit, if necessary."""
    path = Path(build).resolve()
    if path.is_file() and os.access(path, os.X_OK):
        return path
    if (path / "Cargo.toml").is_file():
        target = path / os.environ.get("CARGO_TARGET_DIR", "target")
        subprocess.run(["cargo", "build", "--release", "--locked", "-p", "lakebed", f"--target-dir={target}"], cwd=path, check=True)
        return target / "release/lakebed"
    found = subprocess.run(["git", "rev-parse", "-q", "--verify", f"{build}^{{commit}}"], cwd=REPOSITORY, stdout=subprocess.PIPE, text=True)
    if found.returncode:
        sys.exit(f"error: {build} is not a program, a source directory or a commit")
    options = ["--release", *(["--target-dir", str(target)] if target else []), found.stdout[:12]]
    return Path(subprocess.check_output([REPOSITORY / "tests/released-build", *options], text=True).strip(), "lakebed")


def require(command: str, package: str) -> None:
    if not shutil.which(command):
        subprocess.run(["bash", "-ec", f". deploy/prepare.sh; lakebed_install {package}"], cwd=REPOSITORY, stdout=sys.stderr, check=True)
