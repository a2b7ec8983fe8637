//! Log formatting. Control characters are escaped, so that each entry stays on one line even if it
//! contains text from users.

use std::fmt;

use fleet_rules::text::escape;
use tracing_subscriber::{
    field::RecordFields,
    fmt::{
        FormatFields,
        format::{DefaultFields, Writer},
    },
};

/// The `--log-format` command-line option.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
#[group(skip)]
#[command(about = None, long_about = None)]
pub struct LogFormat {
    /// Log format: human-readable text, or one JSON object per line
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
    /// Returns whether log entries are written as JSON objects.
    pub fn is_json(self) -> bool {
        self.log_format == Format::Json
    }
}

/// Formats a log message and its fields with unprintable characters escaped.
#[derive(Debug, Default)]
pub struct EscapedFields(DefaultFields);

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut text = String::new();
        self.0.format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape(&text))
    }
}
