"""Represents the public interface as facts about named items, and detects breaking changes.

An item (`thing`) is a protobuf message, a flag, a configuration key or a metric. Removing a released item or one of
its facts is a breaking change. A fact that starts with `needs` is a requirement on users, so the opposite applies:
removing it is allowed, and adding one is a breaking change.
"""

from collections.abc import Iterator
from pathlib import Path

Surface = dict[str, set[str]]

NEEDS = "needs "
AT_LEAST = NEEDS + "at least "
AT_MOST = NEEDS + "at most "


def read(file: Path) -> Surface:
    lines = (line.split("\t") for line in file.read_text(encoding="utf-8").splitlines())
    return {thing: set(facts) for thing, *facts in lines}


def write(file: Path, surface: Surface) -> None:
    lines = ("\t".join([thing, *sorted(facts)]) + "\n" for thing, facts in sorted(surface.items()))
    file.write_text("".join(lines), encoding="utf-8")


def breaks(released: Surface, now: Surface) -> Iterator[str]:
    for thing, promised in sorted(released.items()):
        if thing not in now:
            yield f"{thing} is gone"
            continue
        added = now[thing] - promised
        for fact in sorted(promised - now[thing]):
            if not fact.startswith(NEEDS):
                instead = sorted(other for other in added if _subject(other) == _subject(fact))
                yield f"{thing} lost `{fact}`" + "".join(f"\n    it has `{other}`" for other in instead)
        for fact in sorted(added):
            if fact.startswith(NEEDS) and not _is_looser(fact, promised):
                yield f"{thing} now {fact}"


def _subject(fact: str) -> str:
    return fact.partition(": ")[0]


def _is_looser(demand: str, promised: set[str]) -> bool:
    """Returns whether `demand` is a bound, such as `needs at most 5 items`, that is no stricter than a released one."""
    for bound, sign in (AT_MOST, 1), (AT_LEAST, -1):
        if demand.startswith(bound):
            number, _, unit = demand.removeprefix(bound).partition(" ")
            earlier = (fact.removeprefix(bound).partition(" ") for fact in promised if fact.startswith(bound))
            return any(of == unit and sign * float(number) >= sign * float(old) for old, _, of in earlier)
    return False
