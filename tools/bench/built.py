"""Locates the Rampmeter executables that the scripts in this directory measure."""

import os
import sys
from pathlib import Path


def programs() -> Path:
    """Returns the `dist` or `release` build directory, whichever has the newer control plane."""
    target = Path(os.environ.get("CARGO_TARGET_DIR", Path(__file__).resolve().parents[2] / "target"))
    built = [plane for profile in ("dist", "release") if (plane := target / profile / "control-plane").exists()]
    if not built:
        sys.exit("The programs are not built: cargo build --profile dist")
    folder = max(built, key=lambda plane: plane.stat().st_mtime).parent
    if folder.name == "release":
        print(f"Measuring {folder}; the programs of `--profile dist` need less CPU.", file=sys.stderr)
    return folder
