//! The form of a log. Each entry is on one line, whatever text of users it has.

use std::fmt;

use breaker_core::text::escape;
use tracing_subscriber::{
    field::RecordFields,
    fmt::{
        FormatFields,
        format::{DefaultFields, Writer},
    },
};

/// The flag `--log-format`.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
#[group(skip)]
#[command(about = None, long_about = None)]
pub struct LogFormat {
    /// How the log is written: lines for people, or one JSON object a line
    #[arg(
        long,
        env = "RAMPMETER_LOG_FORMAT",
        value_name = "FORMAT",
        default_value = "text",
        ignore_case = true
    )]
    log_format: Format,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, clap::ValueEnum)]
enum Format {
    #[default]
    Text,
    Json,
}

impl LogFormat {
    /// Whether entries are JSON objects.
    pub fn is_json(self) -> bool {
        self.log_format == Format::Json
    }
}

/// Formats a message and its fields with unprintable characters spelled out.
#[derive(Debug, Default)]
pub struct EscapedFields(DefaultFields);

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut text = String::new();
        self.0.format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape(&text))
    }
}
