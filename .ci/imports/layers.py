"""Checks that imports go one way, between the control plane's parts and between the groups of rules. Run by `.ci/layers`.

Tests are exempt, because they start a whole replica. The check relies on rustfmt's layout to find inline test modules.
"""

import re
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

# Each part may import the parts listed for it, and everything that those parts may import. A part can list only earlier
# parts, so the table cannot describe a cycle.
PARTS: dict[str, list[str]] = {
    "store": [],
    "grpc_errors": ["store"],
    "state": ["grpc_errors"],
    "auth": ["state"],
    "aggregation": ["state"],
    "decisions": ["aggregation"],
    "recovery": ["decisions", "auth"],
    "agent_streams": ["recovery"],
    "reporting": ["decisions"],
    "housekeeping": ["recovery"],
    "plane": ["agent_streams", "reporting"],
    "api": ["plane"],
}
# Start-up code may import everything.
UNRESTRICTED = {"cli", "lib", "main", "serve", "simulation"}

# The groups of the rules' crate. None may import a later one.
GROUPS = ["evidence", "diagnosis", "actions"]

IGNORED = re.compile(
    r"""//[^\n]*                                       # comments
    | \br(\#*)".*?"\1 | '\\?"' | "(?:\\.|[^"\\])*"     # literals
    """,
    re.DOTALL | re.VERBOSE,
)
INLINE_TESTS = re.compile(r"^#\[cfg\(test\)\]\nmod \w+ \{.*?^\}", re.DOTALL | re.MULTILINE)


def allowed_imports() -> dict[str, set[str]]:
    allowed: dict[str, set[str]] = {}
    for part, below in PARTS.items():
        allowed[part] = {part}.union(*(allowed[other] for other in below))
    return allowed


def first_segments(text: str) -> Iterator[str]:
    """Yields the first segment of the path at the start of `text`, or of each path in a group such as `{a::b, c}`."""
    depth = 0
    starts_path = True
    for match in re.finditer(r"\w+|[{},*]", text):
        token = match[0]
        depth += (token == "{") - (token == "}")
        if starts_path and token not in "{},":
            yield token
        if depth == 0:
            return
        starts_path = depth == 1 and token in "{,"


def imported_parts(source: str, depth: int) -> set[str]:
    """Returns the top-level modules that a file names. The file's module is `depth` levels below the crate's root."""
    code = INLINE_TESTS.sub("", IGNORED.sub("", source))
    roots = re.finditer(rf"\b(?:crate::|(?:super::\{{?\s*){{{depth - 1}}}super::)", code)
    return {part for root in roots for part in first_segments(code[root.end() :])}


def violations(file: Path, source: str) -> list[str]:
    """Describes the forbidden imports of a file, whose path is relative to the crate's source folder."""
    module = [name for name in file.with_suffix("").parts if name != "mod"]
    part = module[0]
    if part in UNRESTRICTED or "tests" in module:
        return []
    if part not in PARTS:
        return [f"{file}: `{part}` is not a known part: move the file into a part, or add the part to PARTS"]
    forbidden = imported_parts(source, len(module)) - allowed_imports()[part]
    return [f"{file}: `{part}` must not import `{other}`" for other in sorted(forbidden)]


def groups_of_exports(root: str) -> dict[str, str]:
    """Maps each name at the root of the rules' crate to its group. The root exports the groups' modules and types."""
    groups = {group: group for group in GROUPS}
    for origin, names in re.findall(r"^pub use (\w+)::(.*?);", root, re.DOTALL | re.MULTILINE):
        if origin in groups:
            groups |= dict.fromkeys(re.findall(r"\w+", names), groups[origin])
    return groups


def rule_violations(file: Path, source: str, groups: dict[str, str]) -> list[str]:
    module = file.with_suffix("").parts
    if module[0] not in GROUPS or "tests" in module:
        return []
    later = GROUPS[GROUPS.index(module[0]) + 1 :]
    forbidden = [name for name in sorted(imported_parts(source, len(module))) if groups.get(name) in later]
    return [f"{file}: `{module[0]}` must not import `{name}`, which is in `{groups[name]}`" for name in forbidden]


def check(folder: Path, violations_of: Callable[[Path, str], list[str]]) -> bool:
    files = sorted(folder.rglob("*.rs"))
    found = [line for file in files for line in violations_of(file.relative_to(folder), file.read_text())]
    print(*found, f"{folder}: {len(files)} files, {len(found)} forbidden imports", sep="\n")
    return bool(files) and not found


def main() -> int:
    rules = Path("crates/rules/src")
    groups = groups_of_exports((rules / "lib.rs").read_text())
    results = [check(Path("control-plane/src"), violations), check(rules, partial(rule_violations, groups=groups))]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
