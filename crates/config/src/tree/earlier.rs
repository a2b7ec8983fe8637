//! Keeps the meaning that releases up to 0.2.0 gave to some unusual YAML, because stored fleet files
//! must still open. Those releases used version 2 of the YAML parser.

use serde_saphyr::Error;

use super::{Node, Value, parse};
use crate::spelling::Span;

/// These lines make `!str` mean `!!str`. The first fits a file that starts its document with `---`,
/// and the second fits every other file.
const HEADERS: [&str; 2] = [
    "%TAG ! tag:yaml.org,2002:\n",
    "%TAG ! tag:yaml.org,2002:\n---\n",
];

/// Parses a file that failed with `error` because of a tagged value such as `!str 1` or
/// `!!int 1_000`. Returns `None` if the file has any other error.
pub(super) fn parse_tags(text: &str, error: &Error) -> Option<Node> {
    if !matches!(
        error.original_error(),
        Error::UnsupportedTag { .. } | Error::NumericUnderscoresDisabled { .. }
    ) {
        return None;
    }
    // A byte order mark may not follow the header.
    let body = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut attempts = [false, true]
        .into_iter()
        .flat_map(|underscores| HEADERS.map(|header| (header, underscores)));
    attempts.find_map(|(header, underscores)| {
        let longer = format!("{header}{body}");
        let mut file = parse(&longer, underscores).ok()?;
        let bytes = u32::try_from(longer.len() - text.len()).ok()?;
        move_back(&mut file, header.lines().count() as u64, bytes);
        Some(file)
    })
}

/// Corrects all locations for a header of the given size.
fn move_back(file: &mut Node, lines: u64, bytes: u32) {
    let correct = |line: &mut u64, span: &mut Span| {
        *line = line.saturating_sub(lines);
        span.start = span.start.saturating_sub(bytes);
        span.end = span.end.saturating_sub(bytes);
    };
    for_each_node(file, &|node| {
        correct(&mut node.line, &mut node.span);
        for entry in node.value.entries_mut() {
            correct(&mut entry.line, &mut entry.span);
        }
    });
}

/// Replaces each integer of more than 64 bits. A decimal becomes a float. Any other spelling becomes
/// text, because a long hexadecimal value is usually an ID.
pub(super) fn narrow_integers(file: &mut Node, text: &str) {
    for_each_node(file, &|node| {
        if let Value::Integer(number) = node.value
            && !(i128::from(i64::MIN)..=i128::from(u64::MAX)).contains(&number)
        {
            let typed = node.span.of(text).trim();
            node.value = typed
                .parse()
                .map_or_else(|_| Value::Text(typed.to_owned()), Value::Float);
        }
    });
}

fn for_each_node(node: &mut Node, change: &impl Fn(&mut Node)) {
    change(node);
    if let Value::List(items) = &mut node.value {
        for item in items {
            for_each_node(item, change);
        }
    }
    for entry in node.value.entries_mut() {
        for_each_node(&mut entry.node, change);
    }
}

#[cfg(test)]
mod tests {
    use crate::tree::{Value, read};

    #[test]
    fn unusual_values_keep_their_meaning_and_their_location() {
        let text = |text: &str| Value::Text(text.to_owned());
        let id = "0x0123456789abcdef0123456789abcdef";
        let high_id = "0xf123456789abcdef0123456789abcdef";
        for (tag, typed, expected) in [
            ("!str ", "007", text("007")),
            ("!str ", "true", text("true")),
            ("!int ", "7", Value::Integer(7)),
            ("!int ", "1_000", Value::Integer(1000)),
            ("!!int ", "1_000", Value::Integer(1000)),
            ("", "1_000", text("1_000")),
            ("", id, text(id)),
            ("", high_id, text(high_id)),
            ("", "18446744073709551615", Value::Integer(u64::MAX.into())),
            ("", "18446744073709551616", Value::Float(2f64.powi(64))),
        ] {
            for (start, line) in [("", 2), ("\u{feff}", 2), ("# A note.\n---\n", 4)] {
                let file = format!("{start}first: [1]\nsecond: {tag}{typed}\n");
                let tree = read(&file, "fleet.yaml").unwrap().value;
                let entry = &tree.entries()[1];
                assert_eq!(entry.node.value, expected, "{file}");
                assert_eq!((entry.line, entry.node.line), (line, line), "{file}");
                assert_eq!(entry.span.of(&file), "second", "{file}");
                assert_eq!(entry.node.span.of(&file), typed, "{file}");
            }
        }
    }

    #[test]
    fn other_tags_are_still_rejected() {
        let errors = read("first: !str 1\nsecond: !secret key\n", "fleet.yaml").unwrap_err();
        assert!(errors.to_string().contains("YAML tags are not supported"));
    }
}
