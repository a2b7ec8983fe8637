"""Checks the generated pages and the links of the manual. `.ci/manual` runs this from the repository's root."""

import os
import subprocess
import sys
from pathlib import Path

import commands
import grpc_api
import links


def main() -> int:
    pages = {
        Path("docs/reference/commands.md"): commands.page(Path(sys.argv[1]).resolve()),
        Path("docs/reference/grpc.md"): grpc_api.page(Path("proto"), Path("docs/guides/grpcurl.md").read_text()),
    }
    problems = []
    for file, text in pages.items():
        if os.environ.get("UPDATE_DOCS"):
            file.write_text(text)
        elif not file.exists() or file.read_text() != text:
            problems.append(f"{file} is out of date. Run `UPDATE_DOCS=1 .ci/manual` to regenerate it.")
    listed = subprocess.run(["git", "ls-files", "*.md"], capture_output=True, text=True, check=True).stdout
    for name in listed.splitlines():
        problems.extend(links.broken(Path(name)))
    for problem in problems:
        print(problem, file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
