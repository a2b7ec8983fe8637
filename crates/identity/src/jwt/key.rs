//! Parses public keys in JWKS or PEM format, and verifies tokens with them.

use std::time::Duration;

use jsonwebtoken::{
    DecodingKey, Validation, decode, decode_header,
    errors::{Error, ErrorKind},
    jwk::{Jwk, PublicKeyUse},
};
use rustls::pki_types::{SubjectPublicKeyInfoDer, pem::PemObject};
use serde_json::Value;
use x509_parser::{prelude::FromDer, public_key::PublicKey, x509::SubjectPublicKeyInfo};

/// Why a token is not valid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenFault {
    /// No known key has the token's key ID.
    UnknownKey,
    /// The token was not signed by any known key.
    WrongSignature,
    /// The token's `exp` time has passed.
    Expired,
    /// The token's `iss` claim is not an expected issuer.
    WrongIssuer,
    /// The token's audience is not an expected one.
    WrongAudience,
    /// The token is invalid for a reason that no other variant covers. The string describes the
    /// reason.
    Invalid(String),
}

/// The requirements that a valid token must meet.
#[derive(Debug, Clone)]
pub struct Expected {
    /// The accepted values of the `iss` claim.
    pub issuers: Vec<String>,
    /// The accepted audiences. At least one must appear in the claim named by `audience_claim`.
    pub audiences: Vec<String>,
    /// The name of the claim that holds the audience, or `None` for `aud`.
    pub audience_claim: Option<String>,
    /// How much the issuer's clock may differ from the local clock when a token's validity period
    /// is checked.
    pub leeway: Duration,
}

impl Expected {
    /// Creates requirements that accept one issuer and one audience.
    pub fn new(issuer: &str, audience: &str, leeway: Duration) -> Self {
        Self {
            issuers: vec![issuer.to_owned()],
            audiences: vec![audience.to_owned()],
            audience_claim: None,
            leeway,
        }
    }

    fn has_audience(&self, claim: &Value) -> bool {
        let named = claim
            .as_array()
            .map_or(std::slice::from_ref(claim), Vec::as_slice);
        named
            .iter()
            .any(|one| self.audiences.iter().any(|own| one == own))
    }
}

/// One of an issuer's public keys, used to verify the signatures of tokens.
pub(super) struct Key {
    /// The key ID, which a token's `kid` header refers to. A key without an ID is tried for every
    /// token.
    id: Option<String>,
    key: DecodingKey,
}

/// Returns the signing keys in a JWKS document. Symmetric keys are skipped.
pub(super) fn from_jwks(set: &Value) -> Result<Vec<Key>, String> {
    let keys = set["keys"]
        .as_array()
        .ok_or("the JWKS document has no keys")?;
    let public = keys.iter().filter(|key| key["kty"] != "oct");
    let keys = public.filter_map(|key| {
        let jwk = serde_json::from_value::<Jwk>(key.clone()).ok()?;
        let signs = jwk.common.public_key_use != Some(PublicKeyUse::Encryption);
        let key = DecodingKey::from_jwk(&jwk).ok().filter(|_| signs)?;
        let id = jwk.common.key_id;
        Some(Key { id, key })
    });
    Some(Vec::from_iter(keys))
        .filter(|keys| !keys.is_empty())
        .ok_or_else(|| "the JWKS document has no public key for signatures".to_owned())
}

/// Parses a key file, which is either a JWKS document or PEM `PUBLIC KEY` blocks.
pub(super) fn from_file(bytes: &[u8]) -> Result<Vec<Key>, String> {
    let keys = match serde_json::from_slice(bytes) {
        Ok(set) => from_jwks(&set)?,
        Err(_) => {
            let blocks = SubjectPublicKeyInfoDer::pem_slice_iter(bytes).flatten();
            blocks.filter_map(|der| from_der(&der)).collect()
        }
    };
    if keys.is_empty() {
        Err("the file has no public key in JWKS or PEM format".to_owned())
    } else {
        Ok(keys)
    }
}

fn from_der(der: &[u8]) -> Option<Key> {
    let (_, info) = SubjectPublicKeyInfo::from_der(der).ok()?;
    let bits = &info.subject_public_key.data;
    let key = match info.parsed() {
        Ok(PublicKey::RSA(rsa)) => DecodingKey::from_rsa_raw_components(rsa.modulus, rsa.exponent),
        Ok(PublicKey::EC(_)) => DecodingKey::from_ec_der(bits),
        _ if bits.len() == 32 => DecodingKey::from_ed_der(bits),
        _ => return None,
    };
    Some(Key { id: None, key })
}

/// Verifies that one of `keys` signed the token and that it meets the `expected` requirements, and
/// returns its claims.
pub(super) fn verify(keys: &[Key], token: &str, expected: &Expected) -> Result<Value, TokenFault> {
    let header = decode_header(token).map_err(fault)?;
    let mut validation = Validation::new(header.alg);
    validation.set_issuer(&expected.issuers);
    validation.set_audience(&expected.audiences);
    validation.validate_aud = expected.audience_claim.is_none();
    validation.set_required_spec_claims(if validation.validate_aud {
        &["exp", "iss", "aud"]
    } else {
        &["exp", "iss"]
    });
    validation.validate_nbf = true;
    validation.leeway = expected.leeway.as_secs();
    let may_have_signed =
        |key: &&Key| header.kid.is_none() || key.id.is_none() || key.id == header.kid;
    let mut verdict = Err(TokenFault::UnknownKey);
    for key in keys.iter().filter(may_have_signed) {
        verdict = decode(token, &key.key, &validation)
            .map(|data| data.claims)
            .map_err(fault);
        if verdict != Err(TokenFault::WrongSignature) {
            break;
        }
    }
    let claims: Value = verdict?;
    match &expected.audience_claim {
        Some(name) if !expected.has_audience(&claims[name]) => Err(TokenFault::WrongAudience),
        _ => Ok(claims),
    }
}

fn fault(error: Error) -> TokenFault {
    match error.kind() {
        ErrorKind::InvalidSignature | ErrorKind::InvalidAlgorithm | ErrorKind::InvalidKeyFormat => {
            TokenFault::WrongSignature
        }
        ErrorKind::ExpiredSignature => TokenFault::Expired,
        ErrorKind::InvalidIssuer => TokenFault::WrongIssuer,
        ErrorKind::InvalidAudience => TokenFault::WrongAudience,
        _ => TokenFault::Invalid(error.to_string()),
    }
}
