//! Joining files changes no character of a key or a value.

use fleet_config::{
    files::{File, Files},
    model::Fleet,
};
use proptest::prelude::*;
use serde_json::json;

const TEAM: &str =
    "owner: t\nservices: {t: {routes: [{path: /t}], backends: {r: {endpoints: ['http://t']}}}}";

/// Pieces of text that mean something to YAML, or that look like those.
const PIECES: &[&str] = &[
    "\u{a0}",
    "\u{202f}",
    "\u{3000}",
    "\u{85}",
    "\u{2028}",
    "\u{feff}",
    "\u{7f}",
    "\0",
    " ",
    "  ",
    "\t",
    "\n",
    "\r",
    ":",
    ",",
    "-",
    "?",
    "#",
    "{",
    "]",
    "'",
    "\"",
    "\\",
    "\\u00A0",
    "<<",
    "*",
    "|",
    "---",
    "~",
    "null",
    "yes",
    "0",
    "1",
    "_",
    ".",
    "e",
    "0x",
    "é",
    "🙂",
    "several words that make a line long enough to be folded",
];

/// JSON in which every character that a reader might replace is escaped.
fn platform(body: &str, parameter: &str) -> String {
    let route = json!({"path": "/", "query": {parameter: "1"}, "respond": {"body": body}});
    let file = json!({
        "pops": {"p": {"region_order": ["r"]}},
        "services": {"s": {"routes": [route], "backends": {"r": {"endpoints": ["http://s"]}}}},
    });
    let escape = |c: char| match c {
        '\u{7f}'..='\u{ffff}' => format!("\\u{:04x}", u32::from(c)),
        _ => c.to_string(),
    };
    file.to_string().chars().map(escape).collect()
}

fn assert_unchanged(mut text: String) {
    let before = Fleet::parse_lenient(&text, "platform").expect("valid");
    for _ in 0..2 {
        let team = Files::parse(&[File::new("team", TEAM)]).expect("valid");
        text = team.assemble(Some(&text)).expect("joined").1;
        let after = Fleet::parse_lenient(&text, "joined").expect("valid");
        assert_eq!(after.services["s"], before.services["s"], "{text}");
    }
}

#[test]
fn no_break_spaces_stay_in_values_and_keys() {
    assert_unchanged(platform("Attention\u{a0}: fermé", "q"));
    assert_unchanged(platform("first\u{a0}\n\u{a0}second\n", "q"));
    assert_unchanged(platform("body", "a-\u{a0}b"));
}

fn text() -> impl Strategy<Value = String> {
    prop::collection::vec(prop::sample::select(PIECES), 1..6).prop_map(|pieces| pieces.concat())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn any_value_stays(body in text()) {
        assert_unchanged(platform(&body, "q"));
    }

    #[test]
    fn any_valid_key_stays(parameter in text(), body in text()) {
        let file = platform(&body, &parameter);
        if Fleet::parse_lenient(&file, "platform").is_ok() {
            assert_unchanged(file);
        }
    }
}
