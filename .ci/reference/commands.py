"""Generates the command reference from the `--help` output of the built programs."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

PROGRAMS = "control-plane", "gateway-agent", "rampctl", "rampmeter-demo"

INTRODUCTION = """\
# Commands

This page lists every command, flag and environment variable of the four programs. It is generated from their `--help`
output by `UPDATE_DOCS=1 .ci/manual`, so do not edit it by hand. Options that all commands of a program share are listed
once, under the program.
"""


def page(folder: Path) -> str:
    helps = dict(entry for program in PROGRAMS for entry in _helps(folder, [program]))
    parts = [INTRODUCTION]
    for program in PROGRAMS:
        names = [name for name in helps if name.split()[0] == program]
        listed = ", ".join(_link(name, name.removeprefix(f"{program} ")) for name in names[1:])
        parts.append(f"* {_link(program, program)}" + (f": {listed}" if listed else ""))
    for name, text in helps.items():
        program = name.split()[0]
        if name == program:
            parts.append(f"\n## {name}\n\n```text\n{text}\n```")
        else:
            parts.append(f"\n### {name}\n\n```text\n{without_shared(text, helps[program])}\n```")
    return "\n".join(parts) + "\n"


def subcommands(text: str) -> list[str]:
    """Returns the commands that a help text lists, under any heading that is not about options or examples."""
    if "COMMAND" not in text.partition("Usage: ")[2].partition("\n\n")[0]:
        return []
    lists = [section for section in _sections(text.partition("Usage: ")[2]) if not section.startswith("Ex")]
    names = [name for section in lists for name in re.findall(r"^  ([a-z][\w-]*)  +\S", section, re.MULTILINE)]
    return [name for name in names if name != "help"]


def without_shared(text: str, program_help: str) -> str:
    """Removes the options that the help of the program already describes in the same words."""
    entry = re.compile(r"^ {2,6}-.*\n(?: {10}.*\n|\n(?= {10}))*\n?", re.MULTILINE)
    shared = {option.strip() for option in entry.findall(program_help + "\n")}
    rest = entry.sub(lambda option: "" if option[0].strip() in shared else option[0], text + "\n")
    return "".join(section for section in _sections(rest) if not re.fullmatch(r"[^\n]*:\s*", section)).rstrip()


def _sections(text: str) -> list[str]:
    return re.split(r"^(?=\S[^\n]*:$)", text, flags=re.MULTILINE)


def _helps(folder: Path, words: list[str]) -> Iterator[tuple[str, str]]:
    command = [str(folder / words[0]), *words[1:], "--help"]
    output = subprocess.run(command, env={}, capture_output=True, text=True, check=True).stdout
    text = "\n".join(line.rstrip() for line in output.splitlines()).strip()
    yield " ".join(words), text
    for name in subcommands(text):
        yield from _helps(folder, [*words, name])


def _link(name: str, label: str) -> str:
    return f"[`{label}`](#{name.replace(' ', '-')})"
