//! Errors in a fleet file, all reported at once.

use std::{cell::RefCell, fmt};

use breaker_core::text::escape;

use crate::spelling::{Respelled, Span};

/// Most errors that are kept. A file of another kind given by mistake can have one on every line;
/// more would not be read.
const MAX_ERRORS: usize = 1000;

/// Everything that is wrong with a file; it displays one error a line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigErrors {
    source: String,
    errors: Vec<ConfigError>,
    /// The file of each error, if there are several.
    files: Vec<String>,
    left_out: usize,
}

/// One error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigError {
    /// Line in the file, from 1; 0 if it is about the file as a whole.
    pub line: u64,
    /// The key, `services.payments.breaker.open_duration`; empty if it is not
    /// about one.
    pub key: String,
    /// The error, and what is allowed.
    pub message: String,
}

impl ConfigErrors {
    /// One error about the file as a whole, or about its syntax.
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

    /// One error about a file as a whole.
    pub fn of(source: &str, message: String) -> Self {
        Self::single(source, 0, message)
    }

    /// The errors by line; at least one.
    pub fn errors(&self) -> &[ConfigError] {
        &self.errors
    }

    /// The same, each with the name of its file.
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

/// Collects while a file is read.
#[derive(Debug)]
pub(crate) struct Report<'t> {
    source: String,
    /// The file.
    pub(crate) text: &'t str,
    /// Unknown keys are warnings.
    pub(crate) lenient: bool,
    /// Other files have the rest of the fleet.
    pub(crate) is_partial: bool,
    /// If `text` is several files: the lines before each, and its name.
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

    /// `line 7`, or `pay.yaml:7` if there are several files.
    pub(crate) fn line(&self, line: u64) -> String {
        locate(&self.files, line).map_or_else(
            || format!("line {line}"),
            |(file, line)| format!("{file}:{line}"),
        )
    }

    /// How many errors there are so far.
    pub(crate) fn count(&self) -> usize {
        self.errors.borrow().len() + *self.left_out.borrow()
    }

    pub(crate) fn warn(&self, warning: String) {
        let mut warnings = self.warnings.borrow_mut();
        if warnings.len() < MAX_ERRORS && !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }

    /// Sets the spelling for older readers of the value there.
    pub(crate) fn respell(&self, at: Span, value: String) {
        if at != Span::default() {
            self.respelled.borrow_mut().insert(at, value);
        }
    }

    /// The warnings and the values to respell, or the errors if there were any.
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

/// The file that has this line of [several](Report::files), and the line in it.
pub(crate) fn locate(files: &[(u64, String)], line: u64) -> Option<(&str, u64)> {
    let (before, name) = files.iter().rfind(|(before, _)| *before < line)?;
    Some((name, line - before))
}
