//! Holds the secrets by which gateways prove that a request is theirs.

use std::fmt;

use subtle::ConstantTimeEq;

/// The length of the shortest secret, in bytes. A client can guess a shorter one.
const MIN_BYTES: usize = 16;

/// The accepted secrets. There are two while one replaces the other.
pub(crate) struct GatewaySecrets(Vec<String>);

impl GatewaySecrets {
    /// Reads one secret from each line of `text` that is not blank.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let secrets = Vec::from_iter(lines.map(str::to_owned));
        if secrets.is_empty() || secrets.iter().any(|secret| secret.len() < MIN_BYTES) {
            return Err(format!(
                "each line must be a secret of at least {MIN_BYTES} characters: create one with \
                 openssl rand -hex 16"
            ));
        }
        Ok(Self(secrets))
    }

    pub(crate) fn contains(&self, sent: &[u8]) -> bool {
        self.0
            .iter()
            .any(|secret| secret.as_bytes().ct_eq(sent).into())
    }
}

/// Prints no secret.
impl fmt::Debug for GatewaySecrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GatewaySecrets").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_is_a_secret_and_a_short_one_is_an_error() {
        let secrets = GatewaySecrets::parse("0123456789abcdef\r\n\n  fedcba9876543210 \n").unwrap();
        assert!(secrets.contains(b"0123456789abcdef") && secrets.contains(b"fedcba9876543210"));
        assert!(!secrets.contains(b"") && !secrets.contains(b"0123456789abcde"));
        for text in ["", "\n", "change-me", "0123456789abcdef\nx"] {
            assert!(GatewaySecrets::parse(text).is_err(), "{text:?}");
        }
    }
}
