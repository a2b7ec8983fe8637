//! Decodes a configuration file's bytes as text, whichever common encoding the editor used.

/// Decodes a file as UTF-8, or as UTF-16, which PowerShell's `>` operator writes.
///
/// # Errors
///
/// Fails if the file is in neither encoding. The message says how to fix it.
pub fn decode(bytes: Vec<u8>) -> Result<String, String> {
    // A YAML file starts with an ASCII character or a byte-order mark, so its first bytes identify
    // the encoding (YAML 1.2, §5.2).
    match bytes[..] {
        [0xFF, 0xFE, 0, 0, ..] | [0, 0, 0xFE, 0xFF, ..] => {
            Err("the file is UTF-32: save it as UTF-8".to_owned())
        }
        [0xFF, 0xFE, ..] => utf16(&bytes[2..], u16::from_le_bytes),
        [0xFE, 0xFF, ..] => utf16(&bytes[2..], u16::from_be_bytes),
        [first, 0, ..] if first != 0 => utf16(&bytes, u16::from_le_bytes),
        [0, second, ..] if second != 0 => utf16(&bytes, u16::from_be_bytes),
        _ => String::from_utf8(bytes).map_err(|error| {
            let valid = error.utf8_error().valid_up_to();
            let line = 1 + line_ends(&error.as_bytes()[..valid]);
            let byte = error.as_bytes()[valid];
            format!(
                "line {line} has the byte {byte:#04x}, which is not UTF-8: save the file as UTF-8"
            )
        }),
    }
}

fn line_ends(bytes: &[u8]) -> usize {
    bytes.iter().filter(|byte| **byte == b'\n').count()
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, String> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let text = String::from_utf16(&pairs.iter().copied().map(unit).collect::<Vec<_>>());
    match text {
        Ok(text) if rest.is_empty() => Ok(text),
        _ => Err("the file starts as UTF-16, but is not valid UTF-16: save it as UTF-8".to_owned()),
    }
}
