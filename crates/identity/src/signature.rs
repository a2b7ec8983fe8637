//! Lets a control plane sign data that is relayed through other machines, so that the recipient can
//! verify where the data came from. The signature uses the key of the control plane's own
//! certificate, because the control plane may not have the CA's key.

use std::time::SystemTime;

use rustls::{
    SignatureScheme,
    crypto::ring::sign::any_supported_type,
    pki_types::{CertificateDer, pem::PemObject},
};

use crate::{
    AuthorityError, Holder, Own, Refusal, Roots, Use,
    authority::{PublicAuthority, files, to_pem},
};

/// A prefix that is added to each message before signing, so that a signature from a TLS handshake
/// with the same key cannot be passed off as a message signature.
const CONTEXT: &[u8] = b"rampmeter control plane\0";

/// The signature schemes that [`PublicAuthority::has_signed`] can verify.
const SCHEMES: [SignatureScheme; 4] = [
    SignatureScheme::ECDSA_NISTP256_SHA256,
    SignatureScheme::ECDSA_NISTP384_SHA384,
    SignatureScheme::ED25519,
    SignatureScheme::RSA_PKCS1_SHA256,
];

impl Own {
    /// Signs `message` with this certificate's private key. Returns the signature and the
    /// certificate chain in PEM. Anything else in the certificate file is left out.
    ///
    /// # Errors
    /// Fails if the key cannot be used for signing.
    pub fn sign(&self, message: &[u8]) -> Result<(Vec<u8>, String), AuthorityError> {
        let key = any_supported_type(&self.key()?).map_err(|error| files("key", error))?;
        let signer = key.choose_scheme(&SCHEMES);
        let signer = signer.ok_or_else(|| files("key", "the key type is not supported"))?;
        let signature = signer.sign(&[CONTEXT, message].concat());
        let signature = signature.map_err(|error| files("key", error))?;
        Ok((signature, self.chain()?.iter().map(to_pem).collect()))
    }
}

impl Roots {
    /// Checks that a control plane signed a message with a `certificate` that is still valid.
    ///
    /// # Errors
    /// Fails if the certificate is invalid or does not belong to a control plane, or if the
    /// signature is wrong.
    pub fn check_signature(
        &self,
        message: &[u8],
        signature: &[u8],
        certificate: &str,
        now: SystemTime,
    ) -> Result<(), Refusal> {
        let chain = CertificateDer::pem_slice_iter(certificate.as_bytes());
        let chain = Vec::from_iter(chain.map_while(Result::ok));
        if !matches!(
            self.check(&chain, Use::Server, now)?.holder,
            Holder::Replica(_)
        ) {
            return Err(Refusal::Other(
                "the signer's certificate is rejected because it does not belong to a control \
                 plane"
                    .to_owned(),
            ));
        }
        let key = PublicAuthority::from_der(&chain[0]);
        if key.is_ok_and(|key| key.has_signed(&[CONTEXT, message].concat(), signature)) {
            Ok(())
        } else {
            Err(Refusal::Other(
                "the signature does not match the certificate's key".to_owned(),
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use fleet_rules::{AgentId, PopId};

    use super::*;
    use crate::{Authority, SigningRequest, Validity};

    #[test]
    fn only_a_control_plane_of_the_fleet_signs_and_only_while_its_certificate_is_valid() {
        let now = SystemTime::now();
        let [ours, other] = [(); 2].map(|()| Authority::create(now).unwrap().0);
        let roots = Roots::from_pem(ours.pem()).unwrap();
        let counts = |authority: &Authority, holder: &Holder, message: &[u8], at| {
            let SigningRequest { key, pem } = SigningRequest::new().unwrap();
            let certificate = authority.certify(&pem, holder, &[], Validity::of_machine(now));
            let certificate = certificate.unwrap() + &key;
            let (signature, certificate) = Own { certificate, key }.sign(b"signed").unwrap();
            assert!(!certificate.contains("PRIVATE KEY"));
            roots
                .check_signature(message, &signature, &certificate, at)
                .is_ok()
        };
        let replica = Holder::Replica("a".to_owned());
        let agent = Holder::Agent {
            pop: PopId::new("p").unwrap(),
            agent: AgentId::new("a").unwrap(),
        };
        assert!(counts(&ours, &replica, b"signed", now));
        assert!(!counts(&ours, &replica, b"changed", now));
        assert!(!counts(&ours, &agent, b"signed", now));
        assert!(!counts(&other, &replica, b"signed", now));
        assert!(!counts(
            &ours,
            &replica,
            b"signed",
            now + Duration::from_hours(8 * 24)
        ));
    }
}
