//! Verifies the signatures of JSON Web Tokens with `ring`, which this crate uses for all other
//! signatures too.

use jsonwebtoken::{
    Algorithm, DecodingKey, DecodingKeyKind,
    crypto::{CryptoProvider, JwtVerifier, KeyUtils},
    errors::{Error, ErrorKind},
};
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, ED25519, RSA_PKCS1_2048_8192_SHA256,
    RSA_PKCS1_2048_8192_SHA384, RSA_PKCS1_2048_8192_SHA512, RSA_PSS_2048_8192_SHA256,
    RSA_PSS_2048_8192_SHA384, RSA_PSS_2048_8192_SHA512, RsaParameters, RsaPublicKeyComponents,
    UnparsedPublicKey, VerificationAlgorithm,
};

static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::UnsupportedAlgorithm.into()),
    verifier_factory: verifier,
    key_utils: KeyUtils::new_unimplemented(),
};

/// Installs the signature verifier. Must be called before the first token is verified, and may be
/// called repeatedly.
pub(super) fn install() {
    // An error only means that the provider is already installed.
    let _ = PROVIDER.install_default();
}

enum Key {
    Rsa(&'static RsaParameters, Vec<u8>, Vec<u8>),
    Other(&'static dyn VerificationAlgorithm, Vec<u8>),
}

struct Verifier(Algorithm, Key);

/// Returns a verifier for a public key. Symmetric algorithms are rejected, because a shared secret
/// does not prove who signed a token.
fn verifier(algorithm: &Algorithm, key: &DecodingKey) -> Result<Box<dyn JwtVerifier>, Error> {
    let rsa: Option<&'static RsaParameters> = match algorithm {
        Algorithm::RS256 => Some(&RSA_PKCS1_2048_8192_SHA256),
        Algorithm::RS384 => Some(&RSA_PKCS1_2048_8192_SHA384),
        Algorithm::RS512 => Some(&RSA_PKCS1_2048_8192_SHA512),
        Algorithm::PS256 => Some(&RSA_PSS_2048_8192_SHA256),
        Algorithm::PS384 => Some(&RSA_PSS_2048_8192_SHA384),
        Algorithm::PS512 => Some(&RSA_PSS_2048_8192_SHA512),
        _ => None,
    };
    let other: Option<&'static dyn VerificationAlgorithm> = match algorithm {
        Algorithm::ES256 => Some(&ECDSA_P256_SHA256_FIXED),
        Algorithm::ES384 => Some(&ECDSA_P384_SHA384_FIXED),
        Algorithm::EdDSA => Some(&ED25519),
        _ => None,
    };
    let key = match (key.kind(), rsa, other) {
        (DecodingKeyKind::RsaModulusExponent { n, e }, Some(rsa), _) => {
            // Strip the leading zero that DER, and some JWK producers, add to a number whose top
            // bit is set.
            let unsigned = |number: &[u8]| number.strip_prefix(&[0]).unwrap_or(number).to_vec();
            Key::Rsa(rsa, unsigned(n), unsigned(e))
        }
        (DecodingKeyKind::SecretOrDer(key), _, Some(other)) => Key::Other(other, key.clone()),
        _ => return Err(ErrorKind::InvalidAlgorithm.into()),
    };
    Ok(Box::new(Verifier(*algorithm, key)))
}

impl JwtVerifier for Verifier {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl signature::Verifier<Vec<u8>> for Verifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        let verified = match &self.1 {
            Key::Rsa(algorithm, n, e) => {
                RsaPublicKeyComponents { n, e }.verify(algorithm, message, signature)
            }
            Key::Other(algorithm, key) => {
                UnparsedPublicKey::new(*algorithm, key).verify(message, signature)
            }
        };
        verified.map_err(|_| signature::Error::new())
    }
}
