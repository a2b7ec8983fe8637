"""Compares one part of the public interface with each release's record in .ci/released. Run by `.ci/promise`."""

import argparse
import sys
from pathlib import Path

import facts
import flags
import keys
import metrics
import wire
from facts import Surface

RECORDS = Path(__file__).parent.parent / "released"
READERS = {"wire": wire.surface, "keys": keys.surface, "flags": flags.surface}


def recorded(part: str, folder: Path) -> Surface:
    if part == "metrics":
        return metrics.surface(folder, lambda _: False)
    return READERS[part](folder)


def broken(part: str, folder: Path, released: Surface) -> list[str]:
    if part == "metrics":
        now = metrics.surface(folder, lambda found: not any(facts.breaks(released, found)))
    else:
        now = READERS[part](folder)
    return list(facts.breaks(released, now))


def is_kept(part: str, folder: Path, release: Path) -> bool:
    released = facts.read(release / f"{part}.tsv")
    found = broken(part, folder, released)
    for each in [*found, f"{len(released)} released items, {len(found)} breaking changes"]:
        print(f"{part} of {release.name}: {each}")
    return not found


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--record", metavar="RELEASE", help="record the interface as this release instead of comparing")
    parser.add_argument("part", choices=["metrics", *READERS])
    parser.add_argument("folder", type=Path, help="the directory with the protos, schemas or programs")
    arguments = parser.parse_args()
    part, folder = arguments.part, arguments.folder.resolve()
    if arguments.record:
        release = RECORDS / arguments.record
        release.mkdir(exist_ok=True)
        facts.write(release / f"{part}.tsv", recorded(part, folder))
        return 0
    kept = [is_kept(part, folder, release) for release in sorted(RECORDS.iterdir())]
    return 0 if all(kept) else 1


if __name__ == "__main__":
    sys.exit(main())
