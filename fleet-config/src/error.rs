//! Collects the errors in a configuration file, so that all of them can be reported at once.

use std::{cell::RefCell, fmt};

use breaker_core::text::escape;

use crate::spelling::{Respelled, Span};

/// The maximum number of errors that are collected for one configuration. If the user passes the
/// wrong kind of file, every line can be an error, and nobody would read that many.
const MAX_ERRORS: usize = 1000;

/// All errors found in a configuration. `Display` prints one error per line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigErrors {
    source: String,
    errors: Vec<ConfigError>,
    /// The file name of each error, if the configuration has several files.
    files: Vec<String>,
    left_out: usize,
}

/// One error in a configuration file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigError {
    /// The line number, starting at 1, or 0 if the error is about the whole file.
    pub line: u64,
    /// The path of the key, such as `services.payments.breaker.open_duration`. Empty if the error
    /// is not about one key.
    pub key: String,
    /// A description of what is wrong and what is allowed.
    pub message: String,
}

impl ConfigErrors {
    /// Creates a single error about a whole file or its syntax.
    pub(crate) fn single(source: &str, line: u64, message: String) -> Self {
        Self {
            source: source.to_owned(),
            errors: vec![ConfigError {
                line,
                key: String::new(),
                message,
            }],
            files: Vec::new(),
            left_out: 0,
        }
    }

    /// Creates a single error about the whole file `source`.
    pub fn of(source: &str, message: String) -> Self {
        Self::single(source, 0, message)
    }

    /// Returns the errors, sorted by line. There is always at least one.
    pub fn errors(&self) -> &[ConfigError] {
        &self.errors
    }

    /// Returns the errors, each with the name of its file.
    pub fn with_files(&self) -> impl Iterator<Item = (&str, &ConfigError)> {
        let files = self.files.iter().chain(std::iter::repeat(&self.source));
        files.map(String::as_str).zip(&self.errors)
    }
}

impl std::error::Error for ConfigErrors {}

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (file, error)) in self.with_files().enumerate() {
            if index > 0 {
                f.write_str("\n")?;
            }
            f.write_str(&escape(file))?;
            if error.line > 0 {
                write!(f, ":{}", error.line)?;
            }
            if !error.key.is_empty() {
                write!(f, ": {}", error.key)?;
            }
            write!(f, ": {}", escape(&error.message))?;
        }
        match self.left_out {
            0 => Ok(()),
            more => write!(f, "\n{}: {more} more errors are not shown", self.source),
        }
    }
}

/// Collects errors and warnings while a configuration file is parsed. It also collects the values
/// that must be rewritten so that older Rampmeter versions can parse the file.
#[derive(Debug)]
pub(crate) struct Report<'t> {
    source: String,
    /// The text of the file being parsed.
    pub(crate) text: &'t str,
    /// Whether unknown keys are warnings instead of errors.
    pub(crate) lenient: bool,
    /// Whether the text is only part of the configuration, with the rest in other files.
    pub(crate) is_partial: bool,
    /// If `text` is a concatenation of several files, the line offset and name of each file, so
    /// that an error can name the file that it is in.
    pub(crate) files: Vec<(u64, String)>,
    errors: RefCell<Vec<ConfigError>>,
    left_out: RefCell<usize>,
    warnings: RefCell<Vec<String>>,
    respelled: RefCell<Respelled>,
}

impl<'t> Report<'t> {
    pub(crate) fn new(text: &'t str, source: &str, lenient: bool) -> Self {
        Self {
            source: source.to_owned(),
            text,
            lenient,
            is_partial: false,
            files: Vec::new(),
            errors: RefCell::default(),
            left_out: RefCell::default(),
            warnings: RefCell::default(),
            respelled: RefCell::default(),
        }
    }

    pub(crate) fn error(&self, line: u64, key: &str, message: String) {
        let mut errors = self.errors.borrow_mut();
        if errors.len() == MAX_ERRORS {
            *self.left_out.borrow_mut() += 1;
            return;
        }
        errors.push(ConfigError {
            line,
            key: key.to_owned(),
            message,
        });
    }

    /// Formats a line number as `line 7`, or as `pay.yaml:7` if there are several files.
    pub(crate) fn line(&self, line: u64) -> String {
        locate(&self.files, line).map_or_else(
            || format!("line {line}"),
            |(file, line)| format!("{file}:{line}"),
        )
    }

    /// Returns the number of errors found in the configuration so far, including those dropped
    /// because there were too many.
    pub(crate) fn count(&self) -> usize {
        self.errors.borrow().len() + *self.left_out.borrow()
    }

    pub(crate) fn warn(&self, warning: String) {
        let mut warnings = self.warnings.borrow_mut();
        if warnings.len() < MAX_ERRORS && !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }

    /// Records that the text at `at` must be replaced with `value`, an equivalent spelling that
    /// older Rampmeter versions can parse.
    pub(crate) fn respell(&self, at: Span, value: String) {
        if at != Span::default() {
            self.respelled.borrow_mut().insert(at, value);
        }
    }

    /// Ends parsing, and fails with the collected errors if there are any. On success, returns the
    /// warnings and the text replacements that make the file readable by older Rampmeter versions.
    pub(crate) fn finish(self) -> Result<(Vec<String>, Respelled), ConfigErrors> {
        let mut errors = self.errors.into_inner();
        if !errors.is_empty() {
            errors.sort_by_key(|error| error.line);
            let files = errors.iter_mut().map(|error| {
                let (file, line) =
                    locate(&self.files, error.line).unwrap_or((&self.source, error.line));
                error.line = line;
                file.to_owned()
            });
            return Err(ConfigErrors {
                files: files.collect(),
                source: self.source,
                errors,
                left_out: self.left_out.into_inner(),
            });
        }
        Ok((self.warnings.into_inner(), self.respelled.into_inner()))
    }
}

/// Maps a line number in [concatenated files](Report::files) to a file name and a line in that
/// file.
pub(crate) fn locate(files: &[(u64, String)], line: u64) -> Option<(&str, u64)> {
    let (before, name) = files.iter().rfind(|(before, _)| *before < line)?;
    Some((name, line - before))
}
