//! Analyses a `path_regex` to find example paths, required literal text and capture groups. The
//! router and the validation warnings use the results.

use regex_lite::Regex;
use regex_syntax::ast::{Ast, RepetitionKind, RepetitionRange, parse::Parser};

/// The maximum number of example paths generated for one regular expression.
const MAX_EXAMPLES: usize = 8;

/// Returns short example paths that `regex` matches, ignoring anchors. The result is empty if the
/// expression cannot match any path.
pub(crate) fn examples(regex: &str) -> Vec<String> {
    let Ok(ast) = Parser::new().parse(regex) else {
        return vec!["/".to_owned()];
    };
    let mut paths = extend(regex, &ast, vec![String::new()]);
    paths.retain(|path| !path.is_empty());
    paths
}

/// Extends each partial example path in `starts` with text that matches `part`, which is one node
/// of the parsed `regex`.
fn extend(regex: &str, part: &Ast, starts: Vec<String>) -> Vec<String> {
    let mut paths = match part {
        Ast::Empty(_) | Ast::Flags(_) | Ast::Assertion(_) => starts,
        Ast::Literal(literal) => append(&starts, [literal.c].into_iter()),
        Ast::Dot(_) | Ast::ClassPerl(_) | Ast::ClassUnicode(_) | Ast::ClassBracketed(_) => {
            let class = Regex::new(text(regex, part));
            let has = |char: &char| {
                class
                    .as_ref()
                    .is_ok_and(|class| class.is_match(char.encode_utf8(&mut [0; 4])))
            };
            append(&starts, ('x'..='z').chain('!'..='~').filter(has))
        }
        Ast::Group(group) => extend(regex, &group.ast, starts),
        Ast::Concat(all) => all
            .asts
            .iter()
            .fold(starts, |starts, part| extend(regex, part, starts)),
        Ast::Alternation(any) => any
            .asts
            .iter()
            .flat_map(|part| extend(regex, part, starts.clone()))
            .collect(),
        Ast::Repetition(repeated) => match least(&repeated.op.kind) {
            0 => [starts.clone(), extend(regex, &repeated.ast, starts)].concat(),
            times => (0..times).fold(starts, |starts, _| extend(regex, &repeated.ast, starts)),
        },
    };
    paths.sort_by(|a, b| (a.len(), a).cmp(&(b.len(), b)));
    paths.dedup();
    paths.truncate(MAX_EXAMPLES);
    paths
}

/// Extends each partial example path in `starts` by one character from `chars`. Each path yields up
/// to two longer ones, using the first two characters that a URL path allows at that position.
fn append(starts: &[String], chars: impl Iterator<Item = char> + Clone) -> Vec<String> {
    let longer = starts.iter().flat_map(|start| {
        let fits = |char: &char| {
            if start.is_empty() {
                *char == '/'
            } else {
                !matches!(char, '?' | '#')
            }
        };
        chars
            .clone()
            .filter(fits)
            .take(2)
            .map(move |char| format!("{start}{char}"))
    });
    longer.collect()
}

fn least(kind: &RepetitionKind) -> u32 {
    use RepetitionRange::{AtLeast, Bounded, Exactly};
    match kind {
        RepetitionKind::ZeroOrOne | RepetitionKind::ZeroOrMore => 0,
        RepetitionKind::OneOrMore => 1,
        RepetitionKind::Range(Exactly(times) | AtLeast(times) | Bounded(times, _)) => *times,
    }
}

/// The literal substrings that every match of a regular expression contains.
#[derive(Debug, Clone, Default)]
pub(crate) struct Literals {
    /// The literal text that every match starts with.
    pub(crate) start: String,
    /// The longest literal substring that every match of the regular expression contains, at any
    /// position.
    pub(crate) longest: String,
    /// The literal substrings that every match contains somewhere after its literal prefix,
    /// `start`.
    pub(crate) later: Vec<String>,
}

pub(crate) fn literals(regex: &str) -> Literals {
    let mut runs = vec![String::new()];
    if let Ok(ast) = Parser::new().parse(regex) {
        add_runs(&ast, &mut runs);
    }
    let longest = runs
        .iter()
        .max_by_key(|run| run.len())
        .cloned()
        .unwrap_or_default();
    let start = runs.remove(0);
    runs.retain(|run| run.len() > 1);
    Literals {
        start,
        longest,
        later: runs,
    }
}

/// Appends the literal substrings of `part`, one node of a parsed regular expression, to `runs`.
/// Stops and returns false at the first flag, such as `(?i)`, because a flag may change what the
/// rest of the expression matches.
fn add_runs(part: &Ast, runs: &mut Vec<String>) -> bool {
    match part {
        Ast::Flags(_) => return false,
        Ast::Empty(_) | Ast::Assertion(_) => {}
        Ast::Literal(literal) => runs
            .last_mut()
            .into_iter()
            .for_each(|run| run.push(literal.c)),
        Ast::Concat(all) => return all.asts.iter().all(|part| add_runs(part, runs)),
        Ast::Group(group) if group.flags().is_none_or(|flags| flags.items.is_empty()) => {
            return add_runs(&group.ast, runs);
        }
        _ => runs.push(String::new()),
    }
    true
}

/// Returns a regular expression for the text that capture group `number` can match.
pub(crate) fn group(regex: &str, number: usize) -> Option<String> {
    find_group(regex, &Parser::new().parse(regex).ok()?, number)
}

fn find_group(regex: &str, part: &Ast, number: usize) -> Option<String> {
    let within = |part| find_group(regex, part, number);
    let optional = |group| format!("(?:{group})?");
    match part {
        Ast::Group(group) if group.capture_index() == u32::try_from(number).ok() => {
            Some(format!("(?:{})", text(regex, &group.ast)))
        }
        Ast::Group(group) => within(&group.ast),
        Ast::Concat(all) => all.asts.iter().find_map(within),
        Ast::Alternation(any) => any.asts.iter().find_map(within).map(optional),
        Ast::Repetition(repeated) if least(&repeated.op.kind) == 0 => {
            within(&repeated.ast).map(optional)
        }
        Ast::Repetition(repeated) => within(&repeated.ast),
        _ => None,
    }
}

fn text<'r>(regex: &'r str, part: &Ast) -> &'r str {
    &regex[part.span().start.offset..part.span().end.offset]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn examples_are_short_paths_that_match() {
        for (regex, expected) in [
            ("^/admin/", "/admin/"),
            (".*[.]csv", "/.csv"),
            (r"/u/\d+", "/u/0 /u/1"),
            ("/(a|b)(/c{2})?", "/a /b /a/cc /b/cc"),
            (r"\.php$", ""),
            (r"/a\?b=1", ""),
        ] {
            assert_eq!(examples(regex).join(" "), expected, "{regex}");
        }
    }

    #[test]
    fn literals_are_in_every_match() {
        for (regex, start, later) in [
            ("^/v1/(users)/[0-9]+/cart$", "/v1/users/", "/cart"),
            ("/abc?", "/ab", ""),
            ("/a|/b", "", ""),
            (".*[.]csv", "", "csv"),
            ("/a(?i)/bc", "/a", ""),
            ("/a(?i:bc)de", "/a", "de"),
        ] {
            let found = literals(regex);
            assert_eq!(
                (&*found.start, &*found.later.join(" ")),
                (start, later),
                "{regex}"
            );
        }
    }

    #[test]
    fn a_group_that_may_be_skipped_may_be_empty() {
        let groups = [1, 2, 3].map(|number| group("/(a|b)(?:/(.+))?", number).unwrap_or_default());
        assert_eq!(groups, ["(?:a|b)", "(?:(?:.+))?", ""]);
    }
}
