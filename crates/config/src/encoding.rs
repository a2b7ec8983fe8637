//! Decodes a configuration file's bytes as text.

/// Decodes a file as UTF-8, or as UTF-16 with a byte-order mark, which PowerShell's `>` operator writes.
///
/// # Errors
///
/// Fails if the file is in neither encoding. The message says how to fix it.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let (text, _, is_damaged) = encoding_rs::UTF_8.decode(bytes);
    if let Some((before, _)) = text.split_once(|c| c == '\0' || (is_damaged && c == '\u{FFFD}')) {
        let line = 1 + before.matches('\n').count();
        return Err(format!(
            "line {line} has a NUL or is not UTF-8: save the file as plain UTF-8 text"
        ));
    }
    // UTF-8 keeps its byte-order mark, because the stored digests of files include it.
    Ok(str::from_utf8(bytes).unwrap_or(&text).to_owned())
}
