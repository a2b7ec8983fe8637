//! The `request_headers` and `response_headers` filters, which set, add and remove headers.

use std::sync::Arc;

use agent_core::admit::ranking::field;
use fleet_config::{FieldValue, HeaderChanges};
use http::{HeaderMap, HeaderName, HeaderValue};

use crate::{
    config::external::{External, FileValue},
    request::{agent_error::AgentError, header_aliases::strip_aliases},
};

#[derive(Debug)]
pub(crate) struct Changes {
    set: Vec<(HeaderName, Value)>,
    add: Vec<(HeaderName, Value)>,
    remove: Vec<HeaderName>,
    /// The files that supply header values, for headers that are configured with a file path
    /// instead of literal text.
    files: Vec<Arc<FileValue<HeaderValue>>>,
}

#[derive(Debug)]
enum Value {
    Text(HeaderValue),
    /// A header value that is read from a file. The number is the file's index in
    /// [`Changes::files`].
    File(usize),
}

impl Changes {
    pub(crate) fn new(settings: &HeaderChanges, external: &External) -> Self {
        let mut files = Vec::new();
        let mut fields = |fields: &[(String, FieldValue)]| {
            let with_value = |(name, value): &(String, FieldValue)| {
                let value = match value {
                    FieldValue::Text(text) => Value::Text(HeaderValue::from_str(text).ok()?),
                    FieldValue::File(path) => {
                        files.push(external.value(path)?);
                        Value::File(files.len() - 1)
                    }
                };
                Some((field(name)?, value))
            };
            fields.iter().filter_map(with_value).collect()
        };
        Self {
            set: fields(&settings.set),
            add: fields(&settings.add),
            remove: settings
                .remove
                .iter()
                .filter_map(|name| field(name))
                .collect(),
            files,
        }
    }

    /// Returns the names of all headers that this filter sets, adds or removes.
    pub(crate) fn names(&self) -> impl Iterator<Item = &HeaderName> {
        self.set
            .iter()
            .chain(&self.add)
            .map(|(name, _)| name)
            .chain(&self.remove)
    }

    /// Checks that each file that supplies a header value has been read successfully at least once.
    /// If not, returns an error that rejects the request.
    #[inline]
    pub(crate) fn check_files(&self) -> Result<(), AgentError> {
        if self.files.iter().all(|file| file.is_read()) {
            Ok(())
        } else {
            Err(AgentError::UnreadableFile)
        }
    }

    /// Sets, adds and removes the configured request headers. Also removes alternative spellings of
    /// the headers that are set or removed, so that a client cannot smuggle such a header in by
    /// writing `_` for `-`.
    pub(crate) fn on_attempt(&self, headers: &mut HeaderMap) {
        let replaced = self.set.iter().map(|(name, _)| name).chain(&self.remove);
        strip_aliases(headers, replaced);
        self.apply(headers);
    }

    pub(super) fn apply(&self, headers: &mut HeaderMap) {
        for name in &self.remove {
            headers.remove(name);
        }
        for (name, value) in &self.set {
            match self.value(value) {
                Some(value) => headers.insert(name, value),
                None => headers.remove(name),
            };
        }
        for (name, value) in &self.add {
            if let Some(value) = self.value(value) {
                headers.append(name, value);
            }
        }
    }

    fn value(&self, value: &Value) -> Option<HeaderValue> {
        match value {
            Value::Text(text) => Some(text.clone()),
            Value::File(at) => self.files[*at].with(HeaderValue::clone),
        }
    }
}
