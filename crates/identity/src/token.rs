//! Tokens signed by the fleet's CA. Any control plane replica can verify a token by its signature,
//! so the shared store records only the tokens that were revoked or used up.
//!
//! A token has the form `KIND.AUTHORITY.BODY.SIGNATURE`. `AUTHORITY` is the CA's fingerprint, which
//! lets a client check that it is talking to the right fleet before it sends the token.

use std::{
    fmt,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use fleet_rules::PopId;

use crate::{
    authority::{Authority, AuthorityError},
    holder::{Holder, Role},
    trust::Roots,
};

/// A token with its signature. The `Debug` output shows only the claims, never the secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Signed<T> {
    /// The token's claims.
    pub token: T,
    text: String,
}

impl<T: fmt::Debug> fmt::Debug for Signed<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.token.fmt(f)
    }
}

/// Formats the secret token text, which should be printed only once.
impl<T> fmt::Display for Signed<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// A token that lets agents join the fleet at one point of presence (POP).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The token's ID, which identifies the token in revocations and in the event log.
    pub id: String,
    /// The point of presence (POP) to which agents that join with this token are assigned.
    pub pop: PopId,
    /// When the token was created. This time is needed because a revocation does not apply to
    /// tokens created after the revocation.
    pub made: SystemTime,
    /// When the token expires.
    pub until: SystemTime,
    /// The number of agents that may join with the token, or `None` for no limit.
    pub uses: Option<u32>,
}

/// A token that identifies a person or a script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PersonToken {
    /// The token's ID, which identifies the token in revocations and in the event log.
    pub id: String,
    /// The name of the person or script, as shown in events.
    pub name: String,
    /// The role, which determines what the token's holder may do.
    pub role: Role,
    /// When the token was created. This time is needed because a revocation does not apply to
    /// tokens created after the revocation.
    pub made: SystemTime,
    /// When the token expires.
    pub until: SystemTime,
}

/// Why a token is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The text is not a token, or is a token of a different kind.
    #[error(
        "not a valid token of this kind: expected one that begins with `{kind}.`, as printed by \
         {made_by}"
    )]
    Malformed {
        /// The prefix of the expected kind of token.
        kind: &'static str,
        /// The command that creates the expected kind of token.
        made_by: &'static str,
    },
    /// The token belongs to another fleet.
    #[error("the token belongs to another fleet: its CA is {theirs}, but this fleet trusts {ours}")]
    Foreign {
        /// The fingerprint of the CA that the token names.
        theirs: String,
        /// The fingerprints of the trusted CAs.
        ours: String,
    },
    /// The signature is invalid, so the token was modified or never signed.
    #[error("the token was not signed by this fleet's CA")]
    Forged,
    /// The token has expired.
    #[error("the token has expired: create a new one with {made_by}")]
    Expired {
        /// The command that creates a new token.
        made_by: &'static str,
    },
}

/// The claims of one kind of token, and how they are encoded.
pub trait Claims: Sized {
    /// The prefix that identifies this kind of token.
    const KIND: &'static str;
    /// The command that creates this kind of token.
    const MADE_BY: &'static str;

    /// Returns when the token expires.
    fn until(&self) -> SystemTime;

    /// Encodes the claims as space-separated words, the last of which is the expiry time.
    fn body(&self) -> String;

    /// Parses the claims from the words of a token's body.
    fn read(words: &[&str]) -> Option<Self>;

    /// Signs the claims to produce a token.
    ///
    /// # Errors
    /// Fails if the CA cannot sign.
    fn sign(self, authority: &Authority) -> Result<Signed<Self>, AuthorityError> {
        let body = BASE64.encode(self.body());
        let signature = BASE64.encode(authority.sign(signed_text(Self::KIND, &body).as_bytes())?);
        let fingerprint = authority.public().fingerprint();
        Ok(Signed {
            token: self,
            text: format!("{}.{fingerprint}.{body}.{signature}", Self::KIND),
        })
    }

    /// Returns a token's claims and the fingerprint of its CA, without verifying either.
    ///
    /// # Errors
    /// Fails if the text is not a token of this kind.
    fn unchecked(text: &str) -> Result<(Self, &str), TokenError> {
        let parts: Vec<_> = text.split('.').collect();
        let [kind, authority, body, _] = parts[..] else {
            return Err(malformed::<Self>());
        };
        let body = BASE64.decode(body).ok().filter(|_| kind == Self::KIND);
        let body = body.and_then(|body| String::from_utf8(body).ok());
        let words = body.as_deref().unwrap_or_default().split(' ');
        let token = Self::read(&words.collect::<Vec<_>>());
        Ok((token.ok_or_else(malformed::<Self>)?, authority))
    }

    /// Verifies a token and returns its claims.
    ///
    /// # Errors
    /// Fails if the token is malformed, belongs to another fleet, has an invalid signature, or has
    /// expired.
    fn check(text: &str, by: &Roots, now: SystemTime) -> Result<Self, TokenError> {
        let (token, theirs) = Self::unchecked(text)?;
        let mut authorities = by.authorities().iter();
        let authority = authorities.find(|authority| authority.fingerprint() == theirs);
        let Some(authority) = authority else {
            return Err(TokenError::Foreign {
                theirs: theirs.chars().take(64).collect(),
                ours: by.fingerprints(),
            });
        };
        let (rest, signature) = text.rsplit_once('.').unwrap_or_default();
        let body = rest.rsplit('.').next().unwrap_or_default();
        let signature = BASE64.decode(signature).unwrap_or_default();
        if !authority.has_signed(signed_text(Self::KIND, body).as_bytes(), &signature) {
            return Err(TokenError::Forged);
        }
        if now < token.until() {
            Ok(token)
        } else {
            Err(TokenError::Expired {
                made_by: Self::MADE_BY,
            })
        }
    }
}

fn malformed<T: Claims>() -> TokenError {
    TokenError::Malformed {
        kind: T::KIND,
        made_by: T::MADE_BY,
    }
}

/// Returns the text to sign. It includes the token's kind, so that one kind of token cannot be
/// passed off as another.
fn signed_text(kind: &str, body: &str) -> String {
    format!("{kind}.{body}")
}

fn new_id() -> String {
    let id = uuid::Uuid::new_v4().simple().to_string();
    id[..12].to_owned()
}

/// Returns the creation time for a new token: the current time, rounded up because tokens store
/// whole seconds. Rounding down could make a token created just after a revocation appear older
/// than the revocation, and so be rejected.
fn now() -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(seconds(SystemTime::now()) + 1)
}

fn seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

fn time(seconds: &str) -> Option<SystemTime> {
    UNIX_EPOCH.checked_add(Duration::from_secs(seconds.parse().ok()?))
}

impl JoinToken {
    /// Creates a join token with a new random ID.
    pub fn new(pop: PopId, until: SystemTime, uses: Option<u32>) -> Self {
        Self {
            id: new_id(),
            pop,
            made: now(),
            until,
            uses,
        }
    }
}

impl Claims for JoinToken {
    const KIND: &'static str = "rmj1";
    const MADE_BY: &'static str = "rampctl join create";

    fn until(&self) -> SystemTime {
        self.until
    }

    fn body(&self) -> String {
        let uses = self.uses.unwrap_or(0);
        let made = seconds(self.made);
        format!(
            "{} {} {uses} {made} {}",
            self.id,
            self.pop,
            seconds(self.until)
        )
    }

    fn read(words: &[&str]) -> Option<Self> {
        let [id, pop, uses, made, until] = words else {
            return None;
        };
        Some(Self {
            id: (*id).to_owned(),
            pop: PopId::new(pop).ok()?,
            uses: Some(uses.parse().ok()?).filter(|uses| *uses > 0),
            made: time(made)?,
            until: time(until)?,
        })
    }
}

impl PersonToken {
    /// Creates a person's token with a new random ID.
    pub fn new(name: &str, role: Role, until: SystemTime) -> Self {
        Self {
            id: new_id(),
            name: name.to_owned(),
            role,
            made: now(),
            until,
        }
    }

    /// Returns the person that the token identifies.
    pub fn holder(&self) -> Holder {
        Holder::Person {
            role: self.role,
            name: self.name.clone(),
        }
    }
}

impl Claims for PersonToken {
    const KIND: &'static str = "rmt1";
    const MADE_BY: &'static str = "rampctl token create";

    fn until(&self) -> SystemTime {
        self.until
    }

    fn body(&self) -> String {
        let made = seconds(self.made);
        let until = seconds(self.until);
        format!("{} {} {} {made} {until}", self.id, self.role, self.name)
    }

    fn read(words: &[&str]) -> Option<Self> {
        let [id, role, name, made, until] = words else {
            return None;
        };
        Some(Self {
            id: (*id).to_owned(),
            role: Role::parse(role)?,
            name: (*name).to_owned(),
            made: time(made)?,
            until: time(until)?,
        })
    }
}

/// A token for a person or script whose role applies only to the services of certain owners
/// (teams). It is a separate kind of token, so that older control planes reject it instead of
/// ignoring the restriction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnerToken {
    /// The holder and role of the token.
    pub person: PersonToken,
    /// The names of the teams whose services the token applies to. A name must not contain commas
    /// or spaces.
    pub owners: Vec<String>,
}

impl PersonToken {
    /// Signs the token and returns its secret text. If `owners` is not empty, the token's role
    /// applies only to the services that those teams own.
    ///
    /// # Errors
    /// Fails if the CA cannot sign.
    pub fn sign_for(
        self,
        owners: &[String],
        authority: &Authority,
    ) -> Result<String, AuthorityError> {
        Ok(match owners {
            [] => self.sign(authority)?.text,
            owners => {
                OwnerToken {
                    person: self,
                    owners: owners.to_vec(),
                }
                .sign(authority)?
                .text
            }
        })
    }
}

impl Claims for OwnerToken {
    const KIND: &'static str = "rmo1";
    const MADE_BY: &'static str = PersonToken::MADE_BY;

    fn until(&self) -> SystemTime {
        self.person.until
    }

    fn body(&self) -> String {
        format!("{} {}", self.owners.join(","), self.person.body())
    }

    fn read(words: &[&str]) -> Option<Self> {
        let (owners, rest) = words.split_first()?;
        Some(Self {
            person: PersonToken::read(rest)?,
            owners: owners.split(',').map(str::to_owned).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_token_is_taken_in_time_by_its_own_fleet_and_as_it_was_signed() {
        let now = UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let create = || Authority::create(now).expect("made").0;
        let ours = create();
        let theirs = create();
        let roots = |of: &Authority| Roots::from_pem(of.pem()).expect("one");
        let pop = PopId::new("fra1").expect("a name");
        let until = now + Duration::from_hours(1);
        let signed = JoinToken::new(pop, until, Some(3))
            .sign(&ours)
            .expect("signed");
        let text = signed.to_string();
        assert!(!format!("{signed:?}").contains(&text));

        let check = |text: &str, now| JoinToken::check(text, &roots(&ours), now);
        assert_eq!(check(&text, now), Ok(signed.token.clone()));
        assert_matches!(check(&text, until), Err(TokenError::Expired { .. }));
        let foreign = JoinToken::check(&text, &roots(&theirs), now);
        assert_matches!(foreign, Err(TokenError::Foreign { .. }));

        let parts: Vec<_> = text.split('.').collect();
        let longer = JoinToken {
            uses: None,
            ..signed.token
        };
        let changed = BASE64.encode(longer.body());
        let forged = [parts[0], parts[1], &changed, parts[3]].join(".");
        assert_eq!(check(&forged, now), Err(TokenError::Forged));
        for none in ["", "rmj1", "rmj1.a.b", "rmj2.a.b.c", &text[1..]] {
            let checked = check(none, now);
            assert_matches!(checked, Err(TokenError::Malformed { .. }), "{none}");
        }
    }

    #[test]
    fn a_token_of_one_kind_does_not_pass_for_the_other() {
        let now = SystemTime::now();
        let (ours, _) = Authority::create(now).expect("made");
        let roots = Roots::from_pem(ours.pem()).expect("one");
        let until = now + Duration::from_hours(1);
        let ana = PersonToken::new("ana", Role::Operator, until);
        let signed = ana.clone().sign(&ours).expect("signed").to_string();
        let read = PersonToken::check(&signed, &roots, now).expect("ours");
        assert_eq!(read.holder(), ana.holder());
        let renamed = signed.replacen(PersonToken::KIND, JoinToken::KIND, 1);
        assert!(JoinToken::check(&renamed, &roots, now).is_err());
    }

    proptest::proptest! {
            #![proptest_config(proptest::test_runner::Config {
                rng_seed: proptest::test_runner::RngSeed::Fixed(30),
                ..Default::default()
            })]

            #[test]
            fn a_token_reads_as_it_was_signed_and_no_changed_one_counts(
                name in "[a-zA-Z0-9._@-]{1,100}",
                at: proptest::sample::Index,
                put in "[a-zA-Z0-9._ =é-]{0,2}",
            ) {
                let (ours, _) = Authority::create(now()).expect("made");
                let roots = Roots::from_pem(ours.pem()).expect("one");
                let token = PersonToken::new(&name, Role::Viewer, now() + Duration::from_hours(1));
                let text = token.clone().sign(&ours).expect("signed").to_string();
                assert_eq!(PersonToken::check(&text, &roots, now()), Ok(token));
                let at = at.index(text.len());
    let mut changed = text.clone();
                changed.replace_range(at..=at, &put);
                assert_eq!(PersonToken::check(&changed, &roots, now()).is_ok(), changed == text);
            }

            #[test]
            fn whatever_body_is_read_is_written_with_the_same_meaning(
                body in "\\PC{0,12} (admin|fra1|\\PC{0,3})( [0-9]{1,21}){2,4}",
            ) {
                fn again<T: Claims + PartialEq + fmt::Debug>(body: &str) {
                    let read = |body: &str| {
                        let text = format!("{}.a.{}.b", T::KIND, BASE64.encode(body));
                        T::unchecked(&text).map(|(token, _)| token)
                    };
                    if let Ok(token) = read(body) {
                        assert_eq!(read(&token.body()), Ok(token));
                    }
                }
                again::<JoinToken>(&body);
                again::<PersonToken>(&body);
            }
        }
}
