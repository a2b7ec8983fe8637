"""Reads the commands, flags and environment variables from the `--help` output of the built programs."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

from facts import NEEDS, Surface

PROGRAMS = "control-plane", "gateway-agent", "rampctl", "rampmeter-demo"
# Matches the start of the help entry for a flag or an argument, such as `  -o, --output <OUTPUT>` or `  [POP]`.
ENTRY = re.compile(r"^(?: {2}(?=[-<\[])| {6}(?=--))", re.MULTILINE)
FLAG = re.compile(r"(?:(-\w), )?(--[\w-]+)( <|\[=| \[)?")


def surface(folder: Path) -> Surface:
    return dict(entry for program in PROGRAMS for entry in _command(folder, [program]))


def _command(folder: Path, words: list[str]) -> Iterator[tuple[str, set[str]]]:
    asked = [str(folder / words[0]), *words[1:], "--help"]
    text = subprocess.run(asked, env={}, capture_output=True, text=True, check=True).stdout
    yield from of_help(" ".join(words), text)
    for name in subcommands(text):
        yield from _command(folder, [*words, name])


def subcommands(text: str) -> Iterator[str]:
    """Yields the names and aliases of the subcommands that a help text lists, except `help`."""
    # Subcommands come between the usage and the first argument or flag. Their headings are ignored,
    # because rampctl groups its commands under several.
    listed = ENTRY.split(text.partition("Usage: ")[2])[0]
    for name, summary in re.findall(r"^  (\S+)(.*)", listed, re.MULTILINE):
        if name != "help":
            yield from [name, *_listed("alias(?:es)?", summary)]


def of_help(command: str, text: str) -> Iterator[tuple[str, set[str]]]:
    usage, _, rest = text.partition("Usage: ")[2].partition("\n")
    # Remove the optional parts of the usage line, and choices such as `<--join <TOKEN>|--config <FILE>>`.
    usage = re.sub(r"\[[^]]*\]|<--(?:[^<>]|<[^>]*>)*>", "", usage)
    required = re.findall(r"(--[\w-]+)(?: <[^>]*>)?|<[^>]*>", usage)
    needs = {NEEDS + flag for flag in required if flag}
    yield command, needs | {f"{NEEDS}argument {place + 1}" for place in range(required.count(""))}
    place = 0
    for entry in ENTRY.split(rest.partition("\nExample")[0])[1:]:
        # An entry ends at the next heading.
        entry = re.split(r"\n(?=\S)", entry)[0]
        facts = {f"variable: {name}" for name in re.findall(r"\[env: (\w+)", entry)}
        facts.update(f"default: {value}" for value in re.findall(r"\[default: (.*?)\](?=\s|$)", entry))
        values = re.findall(r"^ +- ([^\s:]+)", entry.partition("Possible values:")[2], re.MULTILINE)
        facts.update(f"takes {value}" for value in values + _listed("possible values", entry))
        if flag := FLAG.match(entry):
            short, long, value = flag.groups()
            facts.add("value: " + {None: "none", " <": "one"}.get(value, "optional"))
            for name in filter(None, [short, long, *_listed("alias(?:es)?", entry)]):
                yield f"{command} {name}", facts
        else:
            place += 1
            yield f"{command} argument {place}", facts | ({"repeats"} if "..." in entry.split()[0] else set())


def _listed(title: str, text: str) -> list[str]:
    return [word for words in re.findall(rf"\[{title}: ([^]]*)\]", text) for word in words.split(", ")]
