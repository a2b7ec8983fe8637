//! Finds the end of a chunked body, which is where the next request begins.
//!
//! Any deviation from the exact syntax of RFC 9112 closes the connection, so that this parser and
//! hyper always agree on where a body ends.

/// The maximum total size of a body's chunk extensions in bytes, the same as in hyper.
const MAX_EXTENSIONS: u32 = 16 << 10;

/// The maximum size of a body's trailers in bytes, the same as in hyper.
const MAX_TRAILER: u32 = 16 << 10;

/// The error for a body with invalid chunked encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Broken;

#[derive(Debug)]
pub(super) struct Chunks {
    at: At,
    extensions: u32,
    trailer: u32,
}

#[derive(Debug, Clone, Copy)]
enum At {
    /// Reading a chunk size. Holds the number of hex digits read so far, and their value.
    Size(u8, u64),
    Extension(u64),
    SizeLf(u64),
    Data(u64),
    DataCr,
    DataLf,
    /// At the start of a trailer line, or of the empty line that ends the body.
    Line,
    InLine,
    LineLf,
    EndLf,
}

impl Chunks {
    pub(super) fn new() -> Self {
        Self {
            at: At::Size(0, 0),
            extensions: 0,
            trailer: 0,
        }
    }

    /// Scans the next `bytes` of a chunked body. Returns the number of those bytes that belong to
    /// the body, and a flag that says whether the body ends with them.
    pub(super) fn read(&mut self, bytes: &[u8]) -> Result<(usize, bool), Broken> {
        let mut read = 0;
        while let Some(byte) = bytes.get(read) {
            if let At::Data(left) = self.at {
                let here = left.min((bytes.len() - read) as u64);
                read += here as usize;
                self.at = match left - here {
                    0 => At::DataCr,
                    left => At::Data(left),
                };
                continue;
            }
            match self.step(*byte) {
                Ok(Some(next)) => self.at = next,
                Ok(None) => return Ok((read + 1, true)),
                // The chunked encoding is invalid at this byte. Return the valid bytes before it
                // first, and leave the error for the next call.
                Err(Broken) if read > 0 => return Ok((read, false)),
                Err(Broken) => return Err(Broken),
            }
            read += 1;
        }
        Ok((read, false))
    }

    /// Returns the parser's state after `byte`, or `None` if that byte ends the body.
    fn step(&mut self, byte: u8) -> Result<Option<At>, Broken> {
        let next = match (self.at, byte) {
            (At::Size(digits, size), _) if byte.is_ascii_hexdigit() => {
                // A chunk size has at most 16 hex digits, so that it fits in a `u64`.
                let digit = char::from(byte).to_digit(16).map(u64::from);
                let longer = digit.filter(|_| digits < 16).ok_or(Broken)?;
                At::Size(digits + 1, size << 4 | longer)
            }
            (At::Size(0, _), _) => return Err(Broken),
            (At::Size(_, size), b'\r') => At::SizeLf(size),
            (At::Size(_, size), b' ' | b'\t' | b';') => At::Extension(size),
            (At::Extension(size), b'\r') => At::SizeLf(size),
            (At::Extension(size), byte) if byte != b'\n' => {
                self.extensions += 1;
                if self.extensions > MAX_EXTENSIONS {
                    return Err(Broken);
                }
                At::Extension(size)
            }
            (At::SizeLf(0), b'\n') => At::Line,
            (At::SizeLf(size), b'\n') => At::Data(size),
            (At::DataCr, b'\r') => At::DataLf,
            (At::DataLf, b'\n') => At::Size(0, 0),
            (At::Line, b'\r') => At::EndLf,
            (At::InLine, b'\r') => At::LineLf,
            (At::LineLf, b'\n') => At::Line,
            (At::Line | At::InLine, byte) if byte != b'\n' => {
                self.trailer += 1;
                if self.trailer > MAX_TRAILER {
                    return Err(Broken);
                }
                At::InLine
            }
            (At::EndLf, b'\n') => return Ok(None),
            _ => return Err(Broken),
        };
        Ok(Some(next))
    }
}
