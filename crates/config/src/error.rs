//! Collects the errors in a configuration file, so that all of them can be reported at once.

use std::{cell::RefCell, collections::HashSet, fmt};

use fleet_rules::text::escape;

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
    hazards: RefCell<Vec<(String, ConfigError)>>,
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
            hazards: RefCell::default(),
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

    /// Records a mistake that is an error in a new file, but must not keep a stored one from opening.
    /// `id` identifies the same mistake in another version of the file.
    pub(crate) fn hazard(&self, id: String, line: u64, key: &str, message: String) {
        let key = key.to_owned();
        let error = ConfigError { line, key, message };
        self.hazards.borrow_mut().push((id, error));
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

    /// Ends parsing, and fails with the collected errors if there are any.
    pub(crate) fn finish(self) -> Result<Findings, ConfigErrors> {
        let mut hazards = self.hazards.take();
        hazards.sort_by_key(|(_, error)| error.line);
        let (ids, errors) = hazards.into_iter().unzip();
        match self.located(self.errors.take(), self.left_out.take()) {
            Some(errors) => Err(errors),
            None => Ok(Findings {
                hazards: Hazards {
                    ids,
                    errors: self.located(errors, 0),
                },
                warnings: self.warnings.into_inner(),
                respelled: self.respelled.into_inner(),
            }),
        }
    }

    /// Sorts `errors`, and finds the file and line of each. Returns `None` if there are none.
    fn located(&self, mut errors: Vec<ConfigError>, left_out: usize) -> Option<ConfigErrors> {
        errors.sort_by_key(|error| error.line);
        let files = Vec::from_iter(errors.iter_mut().map(|error| {
            let (file, line) =
                locate(&self.files, error.line).unwrap_or((&self.source, error.line));
            error.line = line;
            file.to_owned()
        }));
        (!errors.is_empty()).then(|| ConfigErrors {
            source: self.source.clone(),
            errors,
            files,
            left_out,
        })
    }
}

/// The mistakes for which a file is rejected if they are new.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Hazards {
    errors: Option<ConfigErrors>,
    /// The ID of each error.
    ids: Vec<String>,
}

impl Hazards {
    /// Fails with the mistakes that are not among the `known` ones.
    pub(crate) fn check(&self, known: &Self) -> Result<(), ConfigErrors> {
        let Some(all) = &self.errors else {
            return Ok(());
        };
        let known = HashSet::<_>::from_iter(&known.ids);
        let new = all
            .with_files()
            .zip(&self.ids)
            .filter(|(_, id)| !known.contains(id));
        let (files, errors): (Vec<_>, Vec<_>) = new
            .map(|((file, error), _)| (file.to_owned(), error.clone()))
            .unzip();
        if errors.is_empty() {
            return Ok(());
        }
        Err(ConfigErrors {
            errors,
            files,
            ..all.clone()
        })
    }
}

/// What parsing has found in a valid file.
pub(crate) struct Findings {
    pub(crate) warnings: Vec<String>,
    pub(crate) hazards: Hazards,
    /// The text replacements that make the file readable by older Rampmeter versions.
    pub(crate) respelled: Respelled,
}

/// Maps a line number in [concatenated files](Report::files) to a file name and a line in that
/// file.
pub(crate) fn locate(files: &[(u64, String)], line: u64) -> Option<(&str, u64)> {
    let (before, name) = files.iter().rfind(|(before, _)| *before < line)?;
    Some((name, line - before))
}
