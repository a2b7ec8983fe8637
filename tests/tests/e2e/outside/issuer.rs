//! An external CA for tests, which writes its files as cert-manager does.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, SanType};

use super::site::Site;

/// A certificate expiry in the far future, in Unix seconds. `EARLIER` is an expiry in the past.
pub(crate) const LATER: u64 = 4_000_000_000;
pub(crate) const EARLIER: u64 = 1_000_000_000;

pub(crate) struct Issuer(CertifiedIssuer<'static, KeyPair>);

impl Issuer {
    pub(crate) fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
            .distinguished_name
            .push(DnType::CommonName, "Example");
        Self(
            CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key"))
                .expect("signed"),
        )
    }

    /// Writes a certificate for 127.0.0.1 and `holder`, valid from now on.
    pub(crate) fn issue(&self, site: &Site, folder: &str, holder: &str, until: u64) {
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).expect("an address");
        let uri = format!("spiffe://example.org/{holder}").try_into();
        params
            .subject_alt_names
            .push(SanType::URI(uri.expect("ASCII")));
        let until = UNIX_EPOCH + Duration::from_secs(until);
        params.not_before = SystemTime::now().min(until).into();
        params.not_after = until.into();
        let key = KeyPair::generate().expect("a key");
        site.write(&format!("{folder}/ca.crt"), self.0.pem());
        site.write(&format!("{folder}/tls.key"), key.serialize_pem());
        site.write(
            &format!("{folder}/tls.crt"),
            params.signed_by(&key, &self.0).expect("signed").pem(),
        );
    }
}

pub(crate) fn unix_time() -> u64 {
    UNIX_EPOCH.elapsed().expect("after 1970").as_secs()
}
