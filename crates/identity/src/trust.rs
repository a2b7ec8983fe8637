//! Verifies certificates against the CAs that a fleet trusts.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime, pem::PemObject};
use webpki::{EndEntityCert, Error, KeyUsage, anchor_from_trusted_cert};

use crate::{
    authority::{AuthorityError, NAME, PublicAuthority, files},
    certificate::{Certificate, CertificateError},
};

/// The CAs that a fleet trusts. There are several during a CA rotation.
#[derive(Debug, Clone)]
pub struct Roots {
    pem: String,
    der: Vec<CertificateDer<'static>>,
    authorities: Vec<PublicAuthority>,
    /// The trust domain (the host in a certificate's `spiffe://` URI) that certificates must have,
    /// or `None` to accept any domain.
    domain: Option<String>,
}

/// The purpose for which a certificate is presented.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Use {
    /// Authenticating a TLS client.
    Client,
    /// Authenticating a TLS server.
    Server,
}

/// Why a certificate is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The certificate was not signed by a trusted CA.
    #[error("the certificate is not signed by this fleet's CA ({trusted})")]
    Foreign {
        /// The fingerprints of the trusted CAs.
        trusted: String,
    },
    /// The certificate belongs to another fleet that uses the same CA.
    #[error("the certificate is for trust domain {theirs}, but this fleet uses {ours}")]
    OtherDomain {
        /// The certificate's trust domain.
        theirs: String,
        /// This fleet's trust domain.
        ours: String,
    },
    /// The certificate has expired. The value is the time that has passed since the expiry.
    #[error("the certificate expired {} ago", in_words(*.0))]
    Expired(Duration),
    /// The certificate is not valid yet. The value is the time remaining until it becomes valid.
    #[error("the certificate becomes valid in {}: is a clock wrong?", in_words(*.0))]
    Early(Duration),
    /// No certificate was presented.
    #[error("no certificate was presented")]
    Missing,
    /// The certificate does not identify a valid holder.
    #[error(transparent)]
    Unnamed(#[from] CertificateError),
    /// The certificate is rejected for a reason that no other variant covers. The string describes
    /// the reason.
    #[error("the certificate was rejected: {0}")]
    Other(String),
}

/// Formats a duration roughly, such as `3 days`, `5 h` or `20 s`.
fn in_words(time: Duration) -> String {
    let seconds = time.as_secs();
    match seconds / 3600 {
        0 => format!("{seconds} s"),
        hours @ 1..48 => format!("{hours} h"),
        hours => format!("{} days", hours / 24),
    }
}

impl Roots {
    /// Parses one or more CA certificates in PEM.
    ///
    /// # Errors
    /// Fails if a certificate cannot be parsed, or there is none.
    pub fn from_pem(pem: &str) -> Result<Self, AuthorityError> {
        let certificates = CertificateDer::pem_slice_iter(pem.as_bytes());
        let der: Result<Vec<_>, _> = certificates.collect();
        Self::new(pem, der.map_err(|error| files("certificate", error))?)
    }

    fn new(pem: &str, der: Vec<CertificateDer<'static>>) -> Result<Self, AuthorityError> {
        if der.is_empty() {
            return Err(files("certificate", "no certificate was found"));
        }
        for certificate in &der {
            anchor_from_trusted_cert(certificate).map_err(|error| files("certificate", error))?;
        }
        let authorities = der.iter().map(PublicAuthority::from_der);
        Ok(Self {
            pem: pem.to_owned(),
            authorities: authorities.collect::<Result<_, _>>()?,
            der,
            domain: None,
        })
    }

    /// Restricts verification to certificates whose URI has the trust domain `domain`, because the
    /// same CA may also issue certificates for other fleets.
    #[must_use]
    pub fn within(self, domain: &str) -> Self {
        Self {
            domain: Some(domain.to_owned()),
            ..self
        }
    }

    /// Finds the CA with this fingerprint among the certificates that a server presented (`shown`),
    /// and trusts only that CA.
    pub(crate) fn pinned(
        fingerprint: &str,
        shown: &[CertificateDer<'_>],
    ) -> Result<Self, AuthorityError> {
        let shown = shown.iter().map(|der| der.clone().into_owned());
        let is_it = |der: &CertificateDer<'static>| {
            PublicAuthority::from_der(der).is_ok_and(|a| a.fingerprint() == fingerprint)
        };
        Self::new("", shown.filter(is_it).collect())
    }

    /// Returns the CA certificates as the original PEM text.
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Returns the trusted CAs. The first is the one that currently signs.
    pub fn authorities(&self) -> &[PublicAuthority] {
        &self.authorities
    }

    /// Returns whether any trusted CA was created outside Rampmeter. Such a CA can issue
    /// certificates without the control plane's involvement.
    pub fn has_external(&self) -> bool {
        let is_ours =
            |der: &CertificateDer<'_>| der.windows(NAME.len()).any(|part| part == NAME.as_bytes());
        !self.der.iter().all(is_ours)
    }

    /// Returns the fingerprints of the trusted CAs, separated by commas.
    pub fn fingerprints(&self) -> String {
        let all = self.authorities.iter().map(PublicAuthority::fingerprint);
        all.collect::<Vec<_>>().join(", ")
    }

    /// Returns the CA certificates in DER.
    pub(crate) fn der(&self) -> &[CertificateDer<'static>] {
        &self.der
    }

    /// Returns whether `certificate` was signed by the first of the trusted CAs, which is the CA
    /// that currently issues certificates.
    pub fn first_signed(&self, certificate: &CertificateDer<'_>) -> bool {
        let first = Self {
            der: self.der[..1].to_vec(),
            authorities: self.authorities[..1].to_vec(),
            pem: String::new(),
            domain: None,
        };
        // Only the signature matters here, so accept either usage and ignore the current time.
        let Ok(read) = Certificate::from_der(certificate) else {
            return false;
        };
        let at = UnixTime::since_unix_epoch(since_epoch(read.until));
        [Use::Client, Use::Server]
            .into_iter()
            .any(|usage| first.verify(certificate, &[], usage, at).is_ok())
    }

    /// Verifies the first certificate in `chain` against the trusted CAs, using the rest of the
    /// chain as intermediates.
    ///
    /// # Errors
    /// Fails if the certificate is not valid at `now`. [`Refusal::Expired`] is returned only for a
    /// certificate that a trusted CA has signed.
    pub fn check(
        &self,
        chain: &[CertificateDer<'_>],
        usage: Use,
        now: SystemTime,
    ) -> Result<Certificate, Refusal> {
        let [first, rest @ ..] = chain else {
            return Err(Refusal::Missing);
        };
        let certificate = Certificate::from_der(first)?;
        if let Some(ours) = self
            .domain
            .as_ref()
            .filter(|ours| **ours != certificate.domain)
        {
            return Err(Refusal::OtherDomain {
                theirs: certificate.domain,
                ours: ours.clone(),
            });
        }
        let at = UnixTime::since_unix_epoch(since_epoch(now));
        match self.verify(first, rest, usage, at) {
            Ok(()) => Ok(certificate),
            Err(Error::CertExpired { .. }) => {
                // Before reporting the certificate as expired, verify its chain as of its last
                // valid moment. If that check fails too, the real problem is something else, such
                // as an expired CA, and is reported instead.
                let then = UnixTime::since_unix_epoch(since_epoch(certificate.until));
                let before = self.verify(first, rest, usage, then);
                before.map_err(|error| self.refusal(&error))?;
                Err(Refusal::Expired(
                    now.duration_since(certificate.until).unwrap_or_default(),
                ))
            }
            Err(Error::CertNotValidYet { .. }) => {
                let wait = certificate.from.duration_since(now);
                Err(Refusal::Early(wait.unwrap_or_default()))
            }
            Err(error) => Err(self.refusal(&error)),
        }
    }

    fn refusal(&self, error: &Error) -> Refusal {
        match error {
            Error::UnknownIssuer | Error::InvalidSignatureForPublicKey => Refusal::Foreign {
                trusted: self.fingerprints(),
            },
            Error::NameConstraintViolation => Refusal::Other(
                "the CA has a name constraint that either excludes this certificate or applies \
                 to URIs, which is not supported: use a CA without URI constraints"
                    .to_owned(),
            ),
            error => Refusal::Other(error.to_string()),
        }
    }

    fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        usage: Use,
        at: UnixTime,
    ) -> Result<(), Error> {
        let anchors = self.der.iter().map(anchor_from_trusted_cert);
        let anchors: Vec<TrustAnchor<'_>> = anchors.collect::<Result<_, _>>()?;
        let usage = match usage {
            Use::Client => KeyUsage::client_auth(),
            Use::Server => KeyUsage::server_auth(),
        };
        let algorithms = network::tls::provider()
            .signature_verification_algorithms
            .all;
        let certificate = EndEntityCert::try_from(certificate)?;
        let verified =
            certificate.verify_for_usage(algorithms, &anchors, others, at, usage, None, None);
        verified.map(drop)
    }
}

fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use fleet_rules::{AgentId, PopId};

    use super::*;
    use crate::{Authority, Holder, SigningRequest, Validity};

    const DAY: Duration = Duration::from_hours(24);

    fn agent() -> Holder {
        Holder::Agent {
            pop: PopId::new("fra1").expect("a name"),
            agent: AgentId::new("edge-1").expect("a name"),
        }
    }

    fn signed(by: &Authority, at: SystemTime) -> CertificateDer<'static> {
        let request = SigningRequest::new().expect("made");
        let pem = by.certify(&request.pem, &agent(), &[], Validity::of_machine(at));
        CertificateDer::from_pem_slice(pem.expect("signed").as_bytes()).expect("a certificate")
    }

    #[test]
    fn a_certificate_counts_in_its_time_and_under_a_trusted_authority() {
        let now = SystemTime::now();
        let create = || Authority::create(now - 100 * DAY).expect("made").0;
        let old = create();
        let new = create();
        let other = create();
        let both = format!("{}{}", new.pem(), old.pem());
        let roots = Roots::from_pem(&both).expect("two authorities");
        let check = |der, at| roots.check(&[der], Use::Client, at);
        let elsewhere = roots.clone().within("staging.example");
        let staging = elsewhere.check(&[signed(&old, now)], Use::Client, now);
        assert_matches!(staging, Err(Refusal::OtherDomain { .. }));
        for authority in [&old, &new] {
            let certificate = check(signed(authority, now), now).expect("ours");
            assert_eq!(certificate.holder, agent());
            assert!(roots.first_signed(&signed(authority, now)) == std::ptr::eq(authority, &new));
        }
        let late = check(signed(&old, now), now + 80 * DAY);
        assert_matches!(&late, Err(Refusal::Expired(by)) if by.as_secs() / 86_400 == 73);
        assert_eq!(
            late.expect_err("late").to_string(),
            "the certificate expired 73 days ago"
        );
        let early = check(signed(&old, now), now - DAY);
        assert_matches!(early, Err(Refusal::Early(_)));
        for at in [now, now + 80 * DAY] {
            let foreign = check(signed(&other, now), at);
            assert_matches!(foreign, Err(Refusal::Foreign { .. }));
        }
        assert_eq!(roots.check(&[], Use::Client, now), Err(Refusal::Missing));
    }

    #[test]
    fn who_trusts_only_the_old_authority_believes_the_new_one_that_it_vouches_for() {
        let now = SystemTime::now();
        let create = || Authority::create(now).expect("made").0;
        let old = create();
        let new = create();
        let roots = Roots::from_pem(old.pem()).expect("one");
        let mut chain = vec![signed(&new, now)[..].to_vec().into()];
        assert!(roots.check(&chain, Use::Server, now).is_err());
        let voucher = old.vouch_for(&new, now).expect("signed");
        chain.push(CertificateDer::from_pem_slice(voucher.as_bytes()).expect("a certificate"));
        assert!(roots.check(&chain, Use::Server, now).is_ok());
    }
}
