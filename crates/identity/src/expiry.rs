//! Finds out when the certificates in a file expire. The dates are reported in metrics, and are
//! checked so that a valid certificate is never replaced with an invalid one.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use rustls::pki_types::{CertificateDer, pem::PemObject};
use time::OffsetDateTime;
use x509_parser::prelude::{FromDer, X509Certificate};

/// The period during which the certificates in a file are valid.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Expiry {
    file: PathBuf,
    /// The start of the validity period, in Unix seconds.
    from: i64,
    until: i64,
}

impl Expiry {
    /// Returns the period in which a certificate chain is valid, or `None` if `pem` has no
    /// certificate. The period ends at the earliest expiry in the chain.
    ///
    /// An expired certificate is ignored unless it is the first or second in the chain, because
    /// some chains end with an expired certificate for the sake of old clients.
    pub fn of_chain(file: &Path, pem: &[u8]) -> Option<Self> {
        let mut all = Self::each(file, pem).into_iter();
        let mut own = all.next()?;
        if let Some(issuer) = all.next() {
            own.from = own.from.max(issuer.from);
            own.until = own.until.min(issuer.until);
        }
        let ends = all.map(|link| link.until).filter(|until| *until > now());
        Some(Self {
            until: ends.fold(own.until, i64::min),
            ..own
        })
    }

    /// Returns the validity period of a CA bundle, or `None` if the bundle has no certificate.
    /// Bundles often keep retired CAs, so the period is taken from the currently valid CA that
    /// expires last.
    pub fn of_authorities(file: &Path, pem: &[u8]) -> Option<Self> {
        let all = Self::each(file, pem).into_iter();
        all.max_by_key(|one| (one.check().is_ok(), one.until))
    }

    fn each(file: &Path, pem: &[u8]) -> Vec<Self> {
        let read = |der: CertificateDer<'_>| {
            let (_, certificate) = X509Certificate::from_der(&der).ok()?;
            let validity = certificate.validity();
            Some(Self {
                file: file.to_owned(),
                from: validity.not_before.timestamp(),
                until: validity.not_after.timestamp(),
            })
        };
        CertificateDer::pem_slice_iter(pem)
            .map_while(Result::ok)
            .filter_map(read)
            .collect()
    }

    /// Returns the path of the certificate file.
    pub fn file(&self) -> &Path {
        &self.file
    }

    /// Returns the time since the validity period began.
    pub fn age(&self) -> Duration {
        Duration::from_secs((now() - self.from).try_into().unwrap_or(0))
    }

    /// Checks that the current time is within the validity period.
    ///
    /// # Errors
    /// Fails if the certificate has expired or is not valid yet.
    pub fn check(&self) -> Result<(), String> {
        let file = self.file.display();
        match now() {
            now if now < self.from => {
                Err(format!("{file} is not valid before {}", shown(self.from)))
            }
            now if now > self.until => Err(format!("{file} expired at {}", shown(self.until))),
            _ => Ok(()),
        }
    }
}

/// Checks that newly read certificate files (`next`) may replace the files currently in use
/// (`in_use`).
///
/// # Errors
/// Fails if a new file has expired or is not valid yet, unless the version of that file in use is
/// invalid too.
pub fn check_replacement(in_use: &[Expiry], next: &[Expiry]) -> Result<(), String> {
    let was_invalid = |new: &Expiry| {
        in_use
            .iter()
            .any(|old| old.file == new.file && old.check().is_err())
    };
    next.iter()
        .filter(|new| !was_invalid(new))
        .try_for_each(Expiry::check)
}

/// Returns the name of each certificate file with the start and end of its validity, in Unix
/// seconds. If two versions of a file are in use, the version that expires first is reported.
pub fn by_file(mut files: Vec<Expiry>) -> Vec<(String, [i64; 2])> {
    files.sort_by_key(|expiry| expiry.until);
    let mut seen = BTreeSet::new();
    files.retain(|expiry| seen.insert(expiry.file.clone()));
    let named = files.into_iter().map(|Expiry { file, from, until }| {
        (
            fleet_rules::text::escape(&file.to_string_lossy()).into_owned(),
            [from, until],
        )
    });
    named.collect()
}

fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.unwrap_or_default().as_secs().cast_signed()
}

fn shown(seconds: i64) -> String {
    let at = OffsetDateTime::from_unix_timestamp(seconds).unwrap_or(OffsetDateTime::UNIX_EPOCH);
    format!("{} {:02}:{:02} UTC", at.date(), at.hour(), at.minute())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pem(years: &[(i32, i32)]) -> Vec<u8> {
        let one = |(from, until): &(i32, i32)| {
            let mut params = rcgen::CertificateParams::default();
            params.not_before = rcgen::date_time_ymd(*from, 1, 1);
            params.not_after = rcgen::date_time_ymd(*until, 1, 1);
            params
                .self_signed(&rcgen::KeyPair::generate().unwrap())
                .unwrap()
                .pem()
        };
        years.iter().map(one).collect::<String>().into_bytes()
    }

    fn chain(years: &[(i32, i32)]) -> Vec<Expiry> {
        vec![Expiry::of_chain("a.pem".as_ref(), &pem(years)).unwrap()]
    }

    #[test]
    fn only_a_valid_certificate_replaces_a_valid_one() {
        let [valid, expired, early] =
            [(2020, 2100), (2020, 2021), (2099, 2100)].map(|years| chain(&[years]));
        assert_eq!(
            check_replacement(&valid, &expired).unwrap_err(),
            "a.pem expired at 2021-01-01 00:00 UTC"
        );
        assert!(check_replacement(&valid, &chain(&[(2020, 2100), (2020, 2021)])).is_err());
        assert!(check_replacement(&valid, &early).is_err());
        assert_eq!(check_replacement(&expired, &valid), Ok(()));
        assert_eq!(check_replacement(&expired, &early), Ok(()));
    }

    #[test]
    fn a_chain_ends_with_its_first_link_and_a_bundle_with_its_last_authority() {
        let files = by_file(chain(&[(2020, 2200), (2020, 2100), (2000, 2001)]));
        assert_eq!(
            files,
            [("a.pem".to_owned(), [1_577_836_800, 4_102_444_800])]
        );
        let bundle = Expiry::of_authorities("ca.pem".as_ref(), &pem(&[(2000, 2001), (2020, 2100)]));
        assert_eq!(bundle.unwrap().until, 4_102_444_800);
    }
}
