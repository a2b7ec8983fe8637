//! The fleet's certificate authority (CA), which signs certificates and tokens.

use std::time::{Duration, SystemTime};

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, SanType, SigningKey,
    string::Ia5String,
};
use ring::{
    digest::{SHA256, digest},
    signature::{
        ECDSA_P256_SHA256_ASN1, ECDSA_P384_SHA384_ASN1, ED25519, RSA_PKCS1_2048_8192_SHA256,
        UnparsedPublicKey, VerificationAlgorithm,
    },
};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use time::OffsetDateTime;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::holder::Holder;

/// The common name of every CA that Rampmeter creates.
pub(crate) const NAME: &str = "Rampmeter fleet authority";

const KEYS_THAT_SIGN: &str = "it must be RSA, P-256, P-384 or Ed25519 in PKCS #8, without a password; \
    convert it with: openssl pkcs8 -topk8 -nocrypt -in ca.key";

/// How long the CA's own certificate is valid.
const YEARS: Duration = Duration::from_hours(10 * 365 * 24);

/// The tolerated difference between the clocks of two hosts. New certificates are backdated by this
/// much, so that a host with a slow clock accepts them.
const SKEW: Duration = Duration::from_mins(5);

/// The maximum length of a certificate's common name (X.520).
const COMMON_NAME_LIMIT: usize = 64;

/// How long the certificates of agents and control plane replicas are valid. A certificate is
/// renewed halfway through this period.
const MACHINES: Duration = Duration::from_hours(7 * 24);

/// The validity period of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    /// The start of the validity period.
    pub from: SystemTime,
    /// The end of the validity period.
    pub until: SystemTime,
}

impl Validity {
    /// Returns the validity period for the certificate of an agent or control plane replica: one
    /// week, starting slightly before `now` to allow for clock skew.
    pub fn of_machine(now: SystemTime) -> Self {
        Self {
            from: now - SKEW,
            until: now + MACHINES,
        }
    }

    /// Makes the validity period start after `time`, which is the time of an earlier revocation. A
    /// revocation covers all certificates issued up to that time, so the later start keeps the new
    /// certificate from counting as revoked.
    #[must_use]
    pub fn after(self, time: SystemTime) -> Self {
        // Add a whole second, because certificate times have a resolution of one second.
        let from = self.from.max(time + Duration::from_secs(1));
        Self { from, ..self }
    }
}

/// An error in loading a CA or in signing with it.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    /// A certificate or key is invalid or unusable.
    #[error("the CA's {what} cannot be used: {reason}")]
    Files {
        /// What is unusable: `certificate` or `key`.
        what: &'static str,
        /// Why the certificate or key is unusable.
        reason: String,
    },
    /// A certificate signing request is malformed, or its signature does not match the public key
    /// that it contains.
    #[error("the signing request is invalid: {0}")]
    Request(String),
}

/// A certificate signing request with its private key. The key is never sent to the CA.
pub struct SigningRequest {
    /// The private key, in PEM.
    pub key: String,
    /// The signing request, in PEM.
    pub pem: String,
}

impl SigningRequest {
    /// Creates a signing request with a newly generated key.
    ///
    /// # Errors
    /// Fails if the system's random number generator is unavailable.
    pub fn new() -> Result<Self, AuthorityError> {
        let key = KeyPair::generate().map_err(|error| files("key", error))?;
        let request = CertificateParams::default().serialize_request(&key);
        let pem = request.and_then(|request| request.pem());
        Ok(Self {
            key: key.serialize_pem(),
            pem: pem.map_err(|error| AuthorityError::Request(error.to_string()))?,
        })
    }
}

/// A certificate authority with its key.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    public: PublicAuthority,
    pem: String,
}

/// The public key of a CA.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicAuthority {
    /// The raw public key, which verifies the CA's tokens.
    key: Vec<u8>,
}

fn of_authority(now: SystemTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.distinguished_name.push(DnType::CommonName, NAME);
    params.not_before = OffsetDateTime::from(now - SKEW);
    params.not_after = OffsetDateTime::from(now + YEARS);
    params
}

pub(crate) fn to_pem(der: &CertificateDer<'_>) -> String {
    let text = BASE64.encode(der);
    let mut pem = "-----BEGIN CERTIFICATE-----\n".to_owned();
    for line in text.as_bytes().chunks(64) {
        pem.push_str(&String::from_utf8_lossy(line));
        pem.push('\n');
    }
    pem + "-----END CERTIFICATE-----\n"
}

pub(crate) fn files(what: &'static str, reason: impl ToString) -> AuthorityError {
    let reason = reason.to_string();
    AuthorityError::Files { what, reason }
}

impl PublicAuthority {
    pub(crate) fn from_der(der: &CertificateDer<'_>) -> Result<Self, AuthorityError> {
        let read = X509Certificate::from_der(der);
        let (_, certificate) = read.map_err(|error| files("certificate", error))?;
        Ok(Self {
            key: certificate.public_key().subject_public_key.data.to_vec(),
        })
    }

    /// Returns the fingerprint that identifies this CA: the first 16 bytes of its key's SHA-256
    /// hash, in hex.
    pub fn fingerprint(&self) -> String {
        let hash = digest(&SHA256, &self.key);
        hash.as_ref()[..16]
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }

    /// Returns whether `signature` is this key's valid signature of `message`.
    pub fn has_signed(&self, message: &[u8], signature: &[u8]) -> bool {
        // It is safe to try every signature algorithm, because a key works with at most one of
        // them.
        let algorithms: [&'static dyn VerificationAlgorithm; 4] = [
            &ECDSA_P256_SHA256_ASN1,
            &ECDSA_P384_SHA384_ASN1,
            &ED25519,
            &RSA_PKCS1_2048_8192_SHA256,
        ];
        let keys = algorithms.map(|algorithm| UnparsedPublicKey::new(algorithm, &self.key));
        keys.iter()
            .any(|key| key.verify(message, signature).is_ok())
    }
}

impl Authority {
    /// Creates a new CA, and returns it together with its private key in PEM.
    ///
    /// # Errors
    /// Fails if the system's random number generator is unavailable.
    pub fn create(now: SystemTime) -> Result<(Self, String), AuthorityError> {
        let key = KeyPair::generate().map_err(|error| files("key", error))?;
        let params = of_authority(now);
        let certificate = params
            .self_signed(&key)
            .map_err(|error| files("certificate", error))?;
        let text = key.serialize_pem();
        Ok((Self::open(&certificate.pem(), &text)?, text))
    }

    /// Loads a CA from PEM text. `certificates` must include the certificate that belongs to `key`.
    ///
    /// # Errors
    /// Fails if the text cannot be parsed, or no certificate matches the key.
    pub fn open(certificates: &str, key: &str) -> Result<Self, AuthorityError> {
        let key = KeyPair::from_pem(key).map_err(|_| files("key", KEYS_THAT_SIGN))?;
        for der in CertificateDer::pem_slice_iter(certificates.as_bytes()) {
            let der = der.map_err(|error| files("certificate", error))?;
            let public = PublicAuthority::from_der(&der)?;
            if key.public_key_raw() == public.key {
                let issuer = Issuer::from_ca_cert_der(&der, key);
                return Ok(Self {
                    issuer: issuer.map_err(|error| files("certificate", error))?,
                    public,
                    pem: to_pem(&der),
                });
            }
        }
        Err(files("key", "it does not match any of the CA certificates"))
    }

    /// Signs the certificate of the CA `other` with this CA (cross-signing), so that peers that
    /// trust only this CA also accept certificates from `other`. Returns the certificate in PEM.
    ///
    /// # Errors
    /// Fails if the system's random number generator is unavailable.
    pub fn vouch_for(&self, other: &Self, now: SystemTime) -> Result<String, AuthorityError> {
        let signed = of_authority(now).signed_by(other.issuer.key(), &self.issuer);
        let signed = signed.map_err(|error| files("certificate", error))?;
        Ok(signed.pem())
    }

    /// Returns the CA's certificate, in PEM.
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Returns the CA's public key.
    pub fn public(&self) -> &PublicAuthority {
        &self.public
    }

    /// Signs a message, such as the body of a token.
    ///
    /// # Errors
    /// Fails if the system's random number generator is unavailable.
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>, AuthorityError> {
        let signature = self.issuer.key().sign(message);
        signature.map_err(|error| files("key", error))
    }

    /// Issues a certificate for `holder` and the host `names`, and returns it in PEM. Only the
    /// public key is taken from the signing request.
    ///
    /// # Errors
    /// Fails if the request is malformed or a name is invalid.
    pub fn certify(
        &self,
        request: &str,
        holder: &Holder,
        names: &[String],
        validity: Validity,
    ) -> Result<String, AuthorityError> {
        let invalid = |error: rcgen::Error| AuthorityError::Request(error.to_string());
        let request = CertificateSigningRequestParams::from_pem(request).map_err(invalid)?;
        let mut params = CertificateParams::new(names).map_err(invalid)?;
        let uri = Ia5String::try_from(holder.uri()).map_err(invalid)?;
        params.subject_alt_names.push(SanType::URI(uri));
        let name: String = holder.to_string().chars().take(COMMON_NAME_LIMIT).collect();
        params.distinguished_name.push(DnType::CommonName, name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // Allow the certificate to authenticate a server as well as a client, because agents also
        // accept TLS connections on their admin port.
        let usages = [
            ExtendedKeyUsagePurpose::ClientAuth,
            ExtendedKeyUsagePurpose::ServerAuth,
        ];
        params.extended_key_usages = usages.to_vec();
        params.use_authority_key_identifier_extension = true;
        params.not_before = OffsetDateTime::from(validity.from);
        params.not_after = OffsetDateTime::from(validity.until);
        let signed = params.signed_by(&request.public_key, &self.issuer);
        signed.map(|certificate| certificate.pem()).map_err(invalid)
    }
}

#[cfg(test)]
mod tests {
    use fleet_rules::{AgentId, PopId};

    use super::*;
    use crate::certificate::Certificate;

    fn agent() -> Holder {
        Holder::Agent {
            pop: PopId::new("fra1").expect("a name"),
            agent: AgentId::new("edge-1").expect("a name"),
        }
    }

    /// Builds a signing request that asks for a host name and CA rights, which must not be granted.
    fn request(key: &KeyPair) -> String {
        let mut params = CertificateParams::new(["evil.example".to_owned()]).expect("a name");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let request = params.serialize_request(key).expect("signed");
        request.pem().expect("in PEM")
    }

    #[test]
    fn a_certificate_says_what_the_authority_knows_and_not_what_was_asked_for() {
        let now = SystemTime::now();
        let (authority, _) = Authority::create(now).expect("made");
        let key = KeyPair::generate().expect("a key");
        let names = ["127.0.0.1".to_owned()];
        let validity = Validity::of_machine(now);
        let pem = authority.certify(&request(&key), &agent(), &names, validity);
        let pem = pem.expect("signed");
        assert!(!pem.contains("evil"));
        let certificate = Certificate::from_pem(pem.as_bytes()).expect("ours");
        assert_eq!(certificate.holder, agent());
        assert_eq!(certificate.key, key.public_key_raw());
        let difference = validity.until.duration_since(certificate.until);
        assert!(difference.expect("cut to seconds") < Duration::from_secs(1));
    }

    #[test]
    fn an_authority_opens_again_with_its_own_key_only() {
        let now = SystemTime::now();
        let (authority, key) = Authority::create(now).expect("made");
        let pem = authority.pem().to_owned();
        let again = Authority::open(&pem, &key).expect("the same");
        assert_eq!(
            again.public().fingerprint(),
            authority.public().fingerprint()
        );
        let signature = again.sign(b"message").expect("signed");
        assert!(authority.public().has_signed(b"message", &signature));
        assert!(!authority.public().has_signed(b"another", &signature));
        let (_, other) = Authority::create(now).expect("made");
        assert!(Authority::open(&pem, &other).is_err());
    }

    #[test]
    fn an_authority_with_another_kind_of_key_verifies_what_it_signs() {
        for algorithm in [&rcgen::PKCS_ECDSA_P384_SHA384, &rcgen::PKCS_ED25519] {
            let key = KeyPair::generate_for(algorithm).expect("a key");
            let pem = of_authority(SystemTime::now())
                .self_signed(&key)
                .expect("signed")
                .pem();
            let authority = Authority::open(&pem, &key.serialize_pem()).expect("a pair");
            let signature = authority.sign(b"token").expect("signed");
            assert!(authority.public().has_signed(b"token", &signature));
            assert!(!authority.public().has_signed(b"other", &signature));
        }
    }
}
