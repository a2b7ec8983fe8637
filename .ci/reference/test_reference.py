"""Tests of the reference generators and the link check."""

import tempfile
import unittest
from pathlib import Path

import commands
import grpc_api
import links

PROGRAM = """\
Operate a fleet

Usage: ctl [OPTIONS] <COMMAND>

Inspect:
  status  Show the fleet

Other commands:
  drain   Drain a region
  help    Print this message

Options of every command:
      --token <TOKEN>
          The token

          [env: TOKEN]

Examples:
  ctl  status"""

DRAIN = """\
Usage: ctl drain [OPTIONS]

Options:
      --for <DURATION>
          How long

Options of every command:
      --token <TOKEN>
          The token

          [env: TOKEN]"""


class Commands(unittest.TestCase):
    def test_commands_are_found_in_every_group(self):
        self.assertEqual(commands.subcommands(PROGRAM), ["status", "drain"])
        self.assertEqual(commands.subcommands(DRAIN), [])

    def test_shared_options_are_listed_only_under_the_program(self):
        self.assertEqual(commands.without_shared(DRAIN, PROGRAM), DRAIN.partition("\n\nOptions of")[0])


class Examples(unittest.TestCase):
    GUIDE = "Text\n\n    grpcurl -d '{}' \\\n        host rampmeter.v1.OwnerTokenService/Create\n\nMore"

    def test_an_example_may_have_several_lines(self):
        self.assertEqual(grpc_api.example("OwnerTokenService", self.GUIDE), self.GUIDE.split("\n\n")[1])

    def test_a_service_without_an_example_fails_the_check(self):
        with self.assertRaisesRegex(SystemExit, "no example for TokenService"):
            grpc_api.example("TokenService", self.GUIDE)


class UsedTypes(unittest.TestCase):
    def test_only_the_types_that_a_service_leads_to_are_listed(self):
        types = {"A": "[A.B](#ab)", "A.B": "[A](#a)", "Report": "[A](#a)"}
        self.assertEqual(grpc_api.used_types(["[A](#a)"], types), {"A", "A.B"})


class Links(unittest.TestCase):
    def test_missing_files_and_headings_are_reported(self):
        with tempfile.TemporaryDirectory() as folder:
            page = Path(folder, "a.md")
            page.write_text("# The `limit`, today\n[a](#the-limit-today) [b](#gone) [c](b.md) [d](https://example.com)")
            found = list(links.broken(page))
        self.assertEqual(len(found), 2)
        self.assertIn("#gone names a heading", found[0])
        self.assertIn("b.md names a file", found[1])
