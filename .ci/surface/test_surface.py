"""Tests that each comparison detects breaking changes and accepts compatible ones."""

import json
import os
import subprocess
import tempfile
import unittest
from pathlib import Path

import facts
import flags
import keys
import metrics
import rust
import wire
from facts import Surface

WISH = "#[derive(Clone)] pub struct Wish { pub rank: u8 } impl Wish { pub fn new(rank: u8) -> Self { Self { rank } } }"
INPUT = "pub enum Input { Tick, Wished(Wish) }"
REST = """
    pub fn admit(_: &Wish) -> Option<Input> { None }
    pub const MOST: u32 = 1;
    pub struct Gate { _shut: bool }
    #[non_exhaustive] pub enum Reason { Open }
    pub trait Store { fn read(&self) -> u8; }
    impl From<Gate> for u8 { fn from(_: Gate) -> u8 { 0 } }
"""
AGENT = f"pub mod admit {{ {WISH} {INPUT} {REST} }} #[doc(hidden)] pub use admit::Wish as Hidden;"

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


def documented(agent: str, core: str = "") -> rust.Workspace:
    with tempfile.TemporaryDirectory() as work:
        Path(work, "ours.rs").write_text(core)
        Path(work, "agent.rs").write_text(agent)
        rustdoc = "rustdoc -Zunstable-options --output-format=json --document-hidden-items"
        commands = [
            f"rustc --crate-type=lib --emit=metadata --out-dir={work} {work}/ours.rs",
            f"{rustdoc} -o {work} {work}/ours.rs",
            f"{rustdoc} -o {work} --extern=ours={work}/libours.rmeta {work}/agent.rs",
        ]
        for command in commands if core else commands[-1:]:
            words = [*command.split(), "--edition=2024", "--cap-lints=allow"]
            subprocess.run(words, env=os.environ | {"RUSTC_BOOTSTRAP": "1"}, check=True)
        return rust.Workspace(Path(work))


class Recording(unittest.TestCase):
    def test_internal_items_are_recorded_only_if_an_api_crate_exposes_them(self):
        internal = """
            pub struct Exported; pub struct Returned { pub field: Nested } pub struct Nested; pub struct Converted;
            pub struct Unused; pub struct ForTests;
        """
        api = """
            pub use ours::Exported;
            pub struct Fleet;
            impl Fleet {
                pub fn get() -> ours::Returned { loop {} }
                #[doc(hidden)] pub fn of(_: ours::ForTests) {}
            }
            impl From<Fleet> for ours::Converted { fn from(_: Fleet) -> Self { Self } }
        """
        workspace = documented(api, internal)
        record = workspace.record([], ["agent"])
        exposed = {"agent::Exported", "agent::Fleet", "ours::Returned", "ours::Nested", "ours::Converted"}
        self.assertEqual(record.keys(), exposed)
        self.assertEqual(list(facts.breaks(*workspace.beside(record))), [])
        changed = documented(api, internal.replace("struct Nested;", "struct Nested(u8);"))
        self.assertIn("ours::Nested lost", "".join(facts.breaks(*changed.beside(record))))

    def test_an_impl_in_an_internal_crate_exposes_nothing(self):
        internal = "pub struct Row; impl From<Row> for ours::Report { fn from(_: Row) -> Self { Self } }"
        record = documented(internal, "pub struct Report;").record([], ["ours"])
        self.assertEqual(record.keys(), {"ours::Report"})

    def test_an_internal_crate_keeps_its_earlier_promises_and_gains_none(self):
        first = documented(AGENT).record([], ["agent"])
        additions = """
            pub struct New;
            pub use admit::Input as Shorter;
            impl admit::Gate { pub fn added() -> New { New } }
            impl Copy for admit::Wish {}
        """
        self.assertEqual(documented(AGENT + additions).record([first], []), first)

    def test_promises_of_several_releases_are_combined(self):
        first = documented(AGENT).record([], ["agent"])
        workspace = documented(AGENT + "pub use admit::Gate; impl Gate { #[doc(hidden)] pub fn added() {} }")
        second = workspace.record([], ["agent"])
        second["agent::Gate"].add("added: fn()")
        self.assertEqual(workspace.record([first, second], []), second)
        self.assertEqual(list(facts.breaks(*workspace.beside(second))), [])


class Comparison(unittest.TestCase):
    def holds(self, text, breaks_of, changes):
        """Applies each (old, new, expected) change to `text`. The report must contain `expected`; None means empty."""
        for old, new, expected in changes:
            with self.subTest(old=old, new=new):
                self.assertIn(old, text)
                found = "\n".join(breaks_of(text.replace(old, new)))
                if expected is None:
                    self.assertEqual(found, "")
                else:
                    self.assertIn(expected, found)

    def holds_for(self, text, surface, changes):
        released = surface(text)
        self.holds(text, lambda changed: facts.breaks(released, surface(changed)), changes)

    def test_changes_of_rust_items(self):
        released = documented(AGENT).record([], ["agent"])
        self.holds(
            AGENT,
            lambda changed: facts.breaks(*documented(changed).beside(released)),
            [
                ("pub rank: u8", "pub rank: u8, pub key: u8", "Hidden lost `literal: {rank}`"),
                ("pub rank: u8", "pub rank: u8, key: u8", "lost `literal: {rank}`"),
                ("pub rank: u8", "pub rank: u16", "lost `field rank: u8`"),
                ("Tick,", "Tick, Slow,", "Input lost `a full match has: Tick, Wished`"),
                ("pub enum Input", "#[non_exhaustive] pub enum Input", "a full match"),
                ("Wished(Wish)", "Wished(Wish, u8)", "Wished literal"),
                ("#[derive(Clone)]", "", "lost `impl Clone`"),
                ("_shut: bool", "_shut: std::rc::Rc<u8>", "Gate lost `impl Send`"),
                ("impl From<Gate> for u8 { fn from(_: Gate) -> u8 { 0 } }", "", "Gate lost `impl From"),
                ("_: &Wish", "_: Wish", "admit::admit lost"),
                ("pub fn new", "fn new", "lost `new: fn(u8) -> Self`"),
                ("MOST: u32", "MOST: u64", "MOST lost"),
                ("-> u8; }", "-> u8; fn write(&self); }", "needs an implementation of write"),
                ("pub use admit::Wish as Hidden;", "pub struct Other;", "Hidden is gone"),
                ("pub use admit::Wish as Hidden;", "pub struct Hidden;", "Wish lost `same as"),
                ("-> u8; }", "-> u8; fn write(&self) {} }", None),
                ("{ Open }", "{ Open, Slow }", None),
                ("_shut: bool", "_shut: bool, pub more: u8", None),
                ("new(rank: u8) -> Self", "new(other: u8) -> Wish", None),
            ],
        )

    def test_rust_items_may_move_and_be_renamed_behind_an_alias(self):
        released = documented(AGENT).record([], ["agent"])
        moved = f"{WISH} {INPUT}".replace("Wish ", "Request ").replace("(Wish)", "(Request)")
        public, private = f"pub mod rule {{ {moved} }}", f"mod inner {{ {moved} }} pub mod rule {{ pub use crate::inner::*; }}"
        for core in public, private:
            for alias in (
                "pub use ours::rule::{Input, Request as Wish};",
                "pub use ours::rule::*; pub type Wish = Request;",
            ):
                with self.subTest(core=core, alias=alias):
                    agent = AGENT.replace(f"{WISH} {INPUT}", alias)
                    self.assertEqual(list(facts.breaks(*documented(agent, core).beside(released))), [])
                    broken = documented(agent, core.replace("Tick,", "Tick, Slow,"))
                    self.assertIn("a full match", "".join(facts.breaks(*broken.beside(released))))
        whole = documented("pub use ours::{admit, admit::Wish as Hidden};", AGENT)
        self.assertEqual(list(facts.breaks(*whole.beside(released))), [])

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
