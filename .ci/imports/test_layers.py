import unittest
from pathlib import Path

from layers import groups_of_exports, imported_parts, rule_violations, violations


class Layers(unittest.TestCase):
    def test_every_form_of_path_is_found(self):
        for source, parts in [
            ("use crate::api::http;", {"api"}),
            ("use crate::{\n    api::{self, http},\n    store as s,\n};", {"api", "store"}),
            ("fn f() { crate::api::run(a, b) }", {"api"}),
            ("use crate::*;", {"*"}),
            ("use super::super::api;", {"api"}),
            ("use super::{super::api, clock};", {"api"}),
            ("use super::clock;", set()),
            ("f('\"', \"http://a\", crate::api::X, '\"')", {"api"}),
        ]:
            self.assertEqual(imported_parts(source, 2), parts, source)

    def test_comments_strings_and_inline_tests_are_ignored(self):
        source = '// crate::a\nf("crate::b");\n#[cfg(test)]\nmod tests {\n    use crate::c;\n}\nuse crate::d;\n'
        self.assertEqual(imported_parts(source, 1), {"d"})

    def test_a_part_imports_only_the_parts_below_it(self):
        file = Path("decisions/commit.rs")
        self.assertEqual(violations(file, "use crate::{aggregation, store};"), [])
        for other in ["plane", "reporting", "agent_streams"]:
            expected = [f"{file}: `decisions` must not import `{other}`"]
            self.assertEqual(violations(file, f"use crate::{other};"), expected)

    def test_a_module_outside_the_parts_is_rejected(self):
        self.assertIn("not a known part", violations(Path("extra.rs"), "")[0])

    def test_a_group_of_rules_imports_no_later_group_under_any_name(self):
        groups = groups_of_exports("pub use actions::{\n    plan,\n};\npub use plan::Plan;\npub use evidence::window;\n")
        file = Path("diagnosis/queue.rs")
        self.assertEqual(rule_violations(file, "use crate::{time, window};", groups), [])
        for name in ["actions", "plan", "Plan"]:
            self.assertIn("which is in `actions`", rule_violations(file, f"use crate::{name};", groups)[0])
