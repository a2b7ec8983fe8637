"""Compares a part of what users rely on with its record in .ci/released. `.ci/promise` runs this."""

import argparse
import sys
from pathlib import Path

import facts
import flags
import keys
import metrics
import rust
import wire
from facts import Surface

RECORDS = Path(__file__).parent.parent / "released"
READERS = {"wire": wire.surface, "keys": keys.surface, "flags": flags.surface}


def recorded(part: str, folder: Path) -> Surface:
    if part == "rust":
        return rust.Workspace(folder).record()
    if part == "metrics":
        return metrics.surface(folder, lambda _: False)
    return READERS[part](folder)


def broken(part: str, folder: Path, released: Surface) -> list[str]:
    if part == "rust":
        released, now = rust.Workspace(folder).beside(released)
    elif part == "metrics":
        now = metrics.surface(folder, lambda found: not any(facts.breaks(released, found)))
    else:
        now = READERS[part](folder)
    return list(facts.breaks(released, now))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--record", action="store_true", help="write the record instead")
    parser.add_argument("part", choices=["rust", "metrics", *READERS])
    parser.add_argument("folder", type=Path, help="of rustdoc's JSON, the proto files, the schemas or the programs")
    arguments = parser.parse_args()
    part, folder, record = arguments.part, arguments.folder.resolve(), RECORDS / f"{arguments.part}.tsv"
    if arguments.record:
        facts.write(record, recorded(part, folder))
        return 0
    released = facts.read(record)
    found = broken(part, folder, released)
    for each in found:
        print(f"{part}: {each}")
    print(f"{part}: {len(released)} released, {len(found)} breaks")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
