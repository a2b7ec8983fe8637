"""Tests that each comparison detects breaking changes and accepts compatible ones."""

import json
import tempfile
import unittest
from pathlib import Path

import facts
import flags
import keys
import metrics
import wire
from facts import Surface

PROTO = """syntax = "proto3"; package p;
    message Report { uint32 count = 1; State state = 2; }
    enum State { CLOSED = 0; OPEN = 1; }
    service Fleet { rpc Watch(Report) returns (stream Report); }
"""

SCHEMA = json.dumps(
    {
        "properties": {"retry": {"$ref": "#/$defs/retry"}},
        "$defs": {"retry": {"required": [], "properties": {"most": {"maximum": 5}, "on": {"enum": ["reset", "503"]}}}},
    }
)

HELP = """Usage: ctl drain [OPTIONS] --reason <TEXT> <REGION>

Arguments:
  <REGION>  Which

Options:
      --reason <TEXT>
          Why

          [env: CTL_REASON=]

  -o, --output <HOW>
          Possible values:
          - text: For people
          - json: For scripts

          [default: text]

Examples:
  ctl drain us-east \\
      --reason maintenance
"""

GROUPED_HELP = """Usage: ctl [OPTIONS] <COMMAND>

Inspect:
  status  Show a summary
  top     Open a live view [alias: live]

Other:
  drain   Drain a region
  help    Print this message

Global options:
  -o, --output <HOW>
          Output format

Exit codes:
  0  success
"""

PAGE = '# TYPE refused_total counter\nrefused_total{agent="a",reason="open"} 1\n'


class Comparison(unittest.TestCase):
    def holds_for(self, text, surface, changes):
        """Applies each (old, new, expected) change to `text`. The report must contain `expected`; None means empty."""
        released = surface(text)
        for old, new, expected in changes:
            with self.subTest(old=old, new=new):
                self.assertIn(old, text)
                found = "\n".join(facts.breaks(released, surface(text.replace(old, new))))
                if expected is None:
                    self.assertEqual(found, "")
                else:
                    self.assertIn(expected, found)

    def test_changes_of_the_wire(self):
        def surface(text: str) -> Surface:
            with tempfile.TemporaryDirectory() as work:
                Path(work, "p.proto").write_text(text)
                return wire.surface(Path(work))

        changes = [
            ("count = 1", "count = 3", "lost `1: uint32 count"),
            ("uint32 count", "sint32 count", "lost `1: uint32 count"),
            ("uint32 count", "repeated uint32 count", "lost `1: uint32 count"),
            ("count", "number", "lost `1: uint32 count"),
            ("OPEN = 1", "OPEN = 2", "lost `1: OPEN`"),
            ("(stream Report)", "(Report)", "Fleet lost `Watch"),
            ("state = 2;", "state = 2; string why = 3;", None),
        ]
        self.holds_for(PROTO, surface, changes)

    def test_changes_of_keys(self):
        def surface(text: str) -> Surface:
            with tempfile.TemporaryDirectory() as work:
                Path(work, "fleet.schema.json").write_text(text)
                Path(work, "host.schema.json").write_text("{}")
                return keys.surface(Path(work))

        changes = [
            ('"most"', '"max"', "fleet.retry.most is gone"),
            ('"reset", ', "", 'lost `takes "reset"`'),
            ("[]", '["on"]', "now needs the key on"),
            ('"required": []', '"oneOf": [{"required": ["on"]}, {"required": ["most"]}]', None),
            ('"required": []', '"oneOf": [{"required": ["on"]}, {"required": ["on", "most"]}]', "now needs the key on"),
            (": 5}", ": 4}", "now needs at most 4"),
            (": 5}", ': 5, "minimum": 1}', "now needs at least 1"),
            (": 5}", ": 6}", None),
            ('"most"', '"new": {"required": ["a"]}, "most"', None),
        ]
        self.holds_for(SCHEMA, surface, changes)

    def test_changes_of_flags(self):
        changes = [
            ("--output", "--format", "--output is gone"),
            ("-o, ", "    ", "-o is gone"),
            ("CTL_REASON", "CTL_WHY", "lost `variable: CTL_REASON`"),
            ("- json", "- yaml", "lost `takes json`"),
            ("default: text", "default: json", "lost `default: text`"),
            ("--output <HOW>", "--output", "lost `value: one`"),
            ("[OPTIONS]", "--output <HOW>", "now needs --output"),
            ("<TEXT> <REGION>", "<TEXT> <REGION> <POP>", "now needs argument 2"),
            ("--reason <TEXT> <REGION>", "[REGION]", None),
            ("--reason <TEXT> <REGION>", "<--reason <TEXT>|--file <FILE>> <REGION>", None),
            ("--output <HOW>", "--format <HOW>  [aliases: --output]", None),
        ]
        self.holds_for(HELP, lambda text: dict(flags.of_help("ctl drain", text)), changes)

    def test_subcommands_are_found_under_any_heading(self):
        for text in GROUPED_HELP, GROUPED_HELP.replace("Inspect:", "Commands:").replace("\nOther:\n", ""):
            self.assertEqual(list(flags.subcommands(text)), ["status", "top", "live", "drain"])
        self.assertEqual(list(flags.subcommands(HELP)), [])

    def test_changes_of_metrics(self):
        def surface(page: str) -> Surface:
            found: Surface = {}
            for name, fact in metrics.of_page(page):
                found.setdefault(name, set()).add(fact)
            return found

        changes = [
            ("refused", "rejected", "refused_total is gone"),
            ("counter", "gauge", "lost `type: counter`"),
            ("agent=", "id=", "lost `label agent`"),
            ('"open"', '"opened"', "lost `label reason: open`"),
            ('"a"', '"b",pop="fra1"', None),
        ]
        self.holds_for(PAGE, surface, changes)
