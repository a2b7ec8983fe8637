//! Compiles a route's path condition, matches paths against it, and rewrites the matched part.

use std::sync::LazyLock;

use regex_lite::{Captures, Regex, RegexBuilder};

use crate::{
    model::{PathMatch, Route},
    paths, pattern,
    read::At,
    tree::Value,
};

/// The limits on a route's `path_regex`: the length of its text, and its compiled size, both in
/// bytes. They bound the matching time, which is at worst proportional to the compiled size times
/// the path's length.
const MAX_REGEX_BYTES: usize = 1024;
const MAX_COMPILED_BYTES: usize = 64 << 10;

/// A compiled path condition, which matches normalised paths.
#[derive(Debug, Clone)]
pub struct PathMatcher {
    path: PathMatch,
    regex: Option<Regex>,
    /// The literal substrings that every match of the regular expression contains. Checking for
    /// them first is much faster than running the expression.
    literals: pattern::Literals,
}

impl PathMatcher {
    /// Compiles a route's path condition (a prefix, an exact path or a regular expression) into a
    /// matcher for request paths.
    pub fn of(path: &PathMatch) -> Self {
        Self {
            path: path.clone(),
            regex: path.regex().and_then(|regex| whole(regex).ok()),
            literals: path.regex().map(pattern::literals).unwrap_or_default(),
        }
    }

    /// Returns the prefix that all matching paths share.
    pub(crate) fn start(&self) -> &str {
        match &self.path {
            // Cut the regular expression's literal prefix at the first percent-escape. The prefix
            // is also compared with decoded paths, which no longer contain the escape.
            PathMatch::Regex(_) => self.literals.start.split('%').next().unwrap_or_default(),
            path => path.as_str(),
        }
        .trim_end_matches('/')
    }

    /// Compiles a matcher that ignores case and trailing slashes. It expects paths in lower case
    /// and without a trailing slash.
    pub(crate) fn loose(path: &PathMatch) -> Self {
        let path = match path {
            PathMatch::Exact(path) => PathMatch::Exact(paths::fold(path)),
            PathMatch::Prefix(path) => PathMatch::Prefix(paths::fold(path)),
            PathMatch::Regex(regex) => PathMatch::Regex(fold_non_ascii(regex)),
        };
        let regex = path.regex().and_then(|regex| {
            let mut builder = RegexBuilder::new(&format!("^(?:{regex})$"));
            builder
                .case_insensitive(true)
                .dot_matches_new_line(true)
                .build()
                .ok()
        });
        let mut literals = path.regex().map(pattern::literals).unwrap_or_default();
        for text in literals.later.iter_mut().chain([&mut literals.start]) {
            *text = text.trim_end_matches('/').to_ascii_lowercase();
        }
        Self {
            path,
            regex,
            literals,
        }
    }

    /// Compiles a matcher for the paths that a route's `path_rewrite` template can produce. The
    /// matcher ignores case and trailing slashes.
    pub(crate) fn loose_template(route: &Route, template: &str) -> Self {
        let mut parts = template.split('$');
        let mut regex = regex_lite::escape(&paths::decode(parts.next().unwrap_or_default()));
        for (number, rest) in parts.filter_map(group_number) {
            let group = route
                .regex()
                .and_then(|regex| pattern::group(regex, number));
            let mut group = group.unwrap_or_else(|| ".*".to_owned());
            // Make one slash optional wherever the generated expression would require two in a row,
            // because repeated slashes are merged before matching. There are two such cases: a
            // capture group follows a slash and starts with one, or a group between two slashes can
            // be empty.
            if regex.ends_with('/') && group.trim_start_matches("(?:").starts_with('/') {
                regex.push('?');
            } else if regex.ends_with('/')
                && rest.starts_with('/')
                && whole(&group).is_ok_and(|group| group.is_match(""))
            {
                regex.pop();
                group = format!("(?:/{group})?");
            }
            regex.extend([group, regex_lite::escape(&paths::decode(rest))]);
        }
        Self::loose(&PathMatch::Regex(regex))
    }

    /// Returns whether the request path `path` meets the route's path condition. Repeated slashes
    /// in the path must already be merged.
    #[inline]
    pub fn matches(&self, path: &str) -> bool {
        match &self.path {
            PathMatch::Prefix(prefix) => paths::has_prefix(path, prefix),
            PathMatch::Exact(exact) => path == exact,
            PathMatch::Regex(_) => self
                .regex_for(path)
                .is_some_and(|regex| regex.is_match(path)),
        }
    }

    /// Returns the compiled regular expression if it is worth running on `path`. Returns `None` if
    /// the path lacks a literal substring that every match contains.
    fn regex_for(&self, path: &str) -> Option<&Regex> {
        let regex = self.regex.as_ref()?;
        let rest = path.strip_prefix(&self.literals.start)?;
        self.literals
            .later
            .iter()
            .all(|text| rest.contains(text))
            .then_some(regex)
    }

    /// Returns whether `path`, given in the decoded, canonical form of `paths::fold`, meets the
    /// path condition. A regular expression is also tried on percent-encoded forms of the path,
    /// because expressions are written for encoded paths. For example, `\S+` matches `a%20b` but
    /// not `a b`.
    pub(crate) fn matches_loosely(&self, path: &str) -> bool {
        let matches = |path: &str| {
            self.matches(path)
                || self
                    .regex_for(path)
                    .is_some_and(|regex| regex.is_match(&format!("{path}/")))
        };
        matches(path) || (self.regex.is_some() && paths::encodings(path).any(|path| matches(&path)))
    }

    /// Builds a new path from `template`, replacing `$1` to `$9` with the groups that the route's
    /// regular expression captures in `path`.
    pub fn replace(&self, path: &str, template: &str) -> String {
        let merged = paths::merged(path);
        let groups = self
            .regex
            .as_ref()
            .and_then(|regex| regex.captures(&merged));
        let mut parts = template.split('$');
        let mut out = parts.next().unwrap_or_default().to_owned();
        for (number, rest) in parts.filter_map(group_number) {
            let group = groups.as_ref().and_then(|groups| groups.get(number));
            out.extend([group.map_or("", |group| group.as_str()), rest]);
        }
        // Collapse leading slashes, because `//host` would point to another host if a backend used
        // the path in a redirect.
        format!("/{}", out.trim_start_matches('/'))
    }

    /// Replaces the matched part of `path` with `to`. Repeated slashes after that part are
    /// preserved.
    pub fn replace_prefix(&self, path: &str, to: &str) -> String {
        match &self.path {
            PathMatch::Prefix(prefix) if self.matches(path) => {
                paths::replace_prefix(path, prefix, to)
            }
            PathMatch::Prefix(prefix) => paths::replace_prefix(&paths::merged(path), prefix, to),
            PathMatch::Exact(_) | PathMatch::Regex(_) => to.to_owned(),
        }
    }
}

fn whole(regex: &str) -> Result<Regex, regex_lite::Error> {
    let mut builder = RegexBuilder::new(&format!("^(?:{regex})$"));
    builder.size_limit(MAX_COMPILED_BYTES).build()
}

/// Converts the non-ASCII characters of a regular expression to one canonical case, whether they
/// are percent-encoded or not. This is needed because the regex engine ignores case only for ASCII
/// letters.
fn fold_non_ascii(regex: &str) -> String {
    static NON_ASCII: LazyLock<Option<Regex>> =
        LazyLock::new(|| Regex::new(r"(?i:%[89a-f][0-9a-f])+|[^\x00-\x7F]+").ok());
    let fold = |found: &Captures<'_>| {
        let folded = String::from_iter(paths::decode(&found[0]).chars().map(paths::fold_case));
        if found[0].is_ascii() {
            paths::encode(&folded, b"")
        } else {
            folded
        }
    };
    NON_ASCII.as_ref().map_or_else(
        || regex.to_owned(),
        |non_ascii| non_ascii.replace_all(regex, fold).into_owned(),
    )
}

/// Splits the text that follows a `$` in a path template into the capture group's number (1 to 9)
/// and the remaining text.
fn group_number(part: &str) -> Option<(usize, &str)> {
    let (digit, rest) = part.split_at_checked(1)?;
    Some((digit.parse().ok().filter(|number| *number > 0)?, rest))
}

/// Parses and validates a route's `path_regex`.
pub(crate) fn regex(at: &At<'_>) -> Option<String> {
    let text = at.text()?;
    // Compile the expression on its own first, because an invalid one such as `a)|(b` becomes valid
    // when wrapped in parentheses.
    let compiled = Regex::new(text).and_then(|_| whole(text));
    let error = compiled.err().map(|error| error.to_string());
    if text.len() > MAX_REGEX_BYTES || error.as_ref().is_some_and(|why| why.contains("size limit"))
    {
        at.error("the regular expression is too large: use at most 1024 characters, and + or * instead of large counts");
        return None;
    }
    match error {
        Some(why) => at.refuse("a regular expression", why),
        None => Some(text.to_owned()),
    }
}

/// Parses a template that replaces a request's whole path in a rewrite or redirect. `$1` to `$9` in
/// it must refer to capture groups of the route's `path_regex`.
pub(crate) fn template(at: &At<'_>, matched: &PathMatch) -> Option<String> {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"?#\\\"<>`{}".contains(&byte);
    let text = match at.value {
        Value::Text(text) if text.starts_with('/') && text.bytes().all(is_allowed) => text,
        _ => {
            return at.refuse(
                "a path",
                "start with a slash, use no query or spaces, and write $1 to $9 for capture groups",
            );
        }
    };
    if at.is_hidden(text) {
        return None;
    }
    let groups = PathMatcher::of(matched).regex;
    let groups = groups.map_or(0, |regex| regex.captures_len() - 1);
    let is_group = |part| group_number(part).is_some_and(|(number, _)| number <= groups);
    if text.len() > MAX_REGEX_BYTES || paths::has_dot_segment(text) {
        at.refuse("a path", "use at most 1024 characters, and no dot segment")
    } else if !text.split('$').skip(1).all(is_group) {
        let why = format_args!(
            "$ must be followed by the number of a group of path_regex, which has {groups}"
        );
        at.refuse("a path", why)
    } else {
        Some(text.clone())
    }
}
