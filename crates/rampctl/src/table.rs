//! Formats text tables with aligned columns.

use std::io::Write;

use tabwriter::TabWriter;

use crate::style::{Tone, Word};

/// A table whose columns are left-aligned and separated by two spaces.
pub(crate) struct Table {
    rows: Vec<Vec<Word>>,
}

impl Table {
    pub(crate) fn new(headings: &[&str]) -> Self {
        let headings = headings
            .iter()
            .map(|heading| Word::new(heading, Tone::Faint));
        Self {
            rows: vec![headings.collect()],
        }
    }

    /// Creates a table without headings, for keys and values.
    pub(crate) fn plain() -> Self {
        Self { rows: Vec::new() }
    }

    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = Word>) {
        self.rows.push(Vec::from_iter(cells));
    }

    /// Appends the table to `out`, starting each line with `indent`.
    pub(crate) fn write(&self, out: &mut String, indent: &str, colour: bool) {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or_default();
        let mut text = String::new();
        for row in &self.rows {
            for cell in row {
                cell.write(&mut text, 0, colour);
                text += "\t";
            }
            // A short row would end the alignment of the columns that it lacks.
            text += &("\t".repeat(columns - row.len()) + "\n");
        }
        let mut aligned = TabWriter::new(Vec::new()).minwidth(0).ansi(true);
        let _ = aligned.write_all(text.as_bytes());
        for line in String::from_utf8_lossy(&aligned.into_inner().unwrap_or_default()).lines() {
            *out += (indent.to_owned() + line).trim_end();
            *out += "\n";
        }
    }

    pub(crate) fn render(&self, colour: bool) -> String {
        let mut out = String::new();
        self.write(&mut out, "", colour);
        out
    }
}

/// Formats one row of a table that is printed row by row as data arrives. Each cell has a fixed
/// width, because later rows are not known yet. A cell that exceeds its width pushes the following
/// cells to the right.
pub(crate) fn line(cells: &[(Word, usize)], last: &Word, colour: bool) -> String {
    let mut out = String::new();
    for (cell, width) in cells {
        cell.write(&mut out, (cell.width() + 2).max(*width), colour);
    }
    last.write(&mut out, 0, colour);
    out.truncate(out.trim_end().len());
    out + "\n"
}
