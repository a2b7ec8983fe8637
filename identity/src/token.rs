//! Tokens that the authority has signed. Any replica can check one without the store, which only
//! knows those that were revoked or used up.
//!
//! A token is `KIND.AUTHORITY.BODY.SIGNATURE`: its owner checks by the second part that it talks
//! to the right fleet before it sends the rest.

use std::{
    fmt,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use breaker_core::PopId;

use crate::{
    authority::{Authority, AuthorityError},
    holder::{Holder, Role},
    trust::Roots,
};

/// A token with its signature. Debugging shows what it allows only.
#[derive(Clone, PartialEq, Eq)]
pub struct Signed<T> {
    /// What it allows.
    pub token: T,
    text: String,
}

impl<T: fmt::Debug> fmt::Debug for Signed<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.token.fmt(f)
    }
}

/// The secret, to be printed once.
impl<T> fmt::Display for Signed<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Lets agents join at one POP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// Identifies it, for revocation and in events.
    pub id: String,
    /// The POP that its agents get.
    pub pop: PopId,
    /// When it was made: a revocation ends those from before.
    pub made: SystemTime,
    /// Until when it can be used.
    pub until: SystemTime,
    /// How many agents may join with it; `None`: any number.
    pub uses: Option<u32>,
}

/// Says who a person or a script is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PersonToken {
    /// Identifies it, for revocation and in events.
    pub id: String,
    /// Its name, for events.
    pub name: String,
    /// What it may do.
    pub role: Role,
    /// When it was made: a revocation ends those from before.
    pub made: SystemTime,
    /// Until when it can be used.
    pub until: SystemTime,
}

/// Why a token is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// It is no token, or one of the other kind.
    #[error("it is no such token: one begins with {kind}. and is printed by {made_by}")]
    Malformed {
        /// What such a token begins with.
        kind: &'static str,
        /// The command that makes one.
        made_by: &'static str,
    },
    /// Of another fleet.
    #[error("the token is of another fleet: its authority is {theirs}, here it is {ours}")]
    Foreign {
        /// The token's authority.
        theirs: String,
        /// Those that are trusted.
        ours: String,
    },
    /// Changed, or never signed.
    #[error("the token was not signed by this fleet's authority")]
    Forged,
    /// Too late.
    #[error("the token has expired: make a new one with {made_by}")]
    Expired {
        /// The command that makes one.
        made_by: &'static str,
    },
}

/// A kind of token.
pub trait Claims: Sized {
    /// What it begins with.
    const KIND: &'static str;
    /// The command that makes one.
    const MADE_BY: &'static str;

    /// Until when it can be used.
    fn until(&self) -> SystemTime;

    /// In words, the last of which is when it ends.
    fn body(&self) -> String;

    /// From its words.
    fn read(words: &[&str]) -> Option<Self>;

    /// Signs it.
    ///
    /// # Errors
    /// The authority cannot sign.
    fn sign(self, authority: &Authority) -> Result<Signed<Self>, AuthorityError> {
        let body = BASE64.encode(self.body());
        let signature = BASE64.encode(authority.sign(signed_text(Self::KIND, &body).as_bytes())?);
        let fingerprint = authority.public().fingerprint();
        Ok(Signed {
            token: self,
            text: format!("{}.{fingerprint}.{body}.{signature}", Self::KIND),
        })
    }

    /// What a token says and the fingerprint of its authority, without checking either.
    ///
    /// # Errors
    /// It is no such token.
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

    /// Checks a token.
    ///
    /// # Errors
    /// It is none, of another fleet, forged or expired.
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
        match now < token.until() {
            true => Ok(token),
            false => Err(TokenError::Expired {
                made_by: Self::MADE_BY,
            }),
        }
    }
}

fn malformed<T: Claims>() -> TokenError {
    TokenError::Malformed {
        kind: T::KIND,
        made_by: T::MADE_BY,
    }
}

/// The kind is signed, too: one token must not pass for another.
fn signed_text(kind: &str, body: &str) -> String {
    format!("{kind}.{body}")
}

fn new_id() -> String {
    let id = uuid::Uuid::new_v4().simple().to_string();
    id[..12].to_owned()
}

/// In whole seconds, as it is written; rounded up, to be after a revocation just before.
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
    /// A new token.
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
        let (uses, made) = (self.uses.unwrap_or(0), seconds(self.made));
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
    /// A new token.
    pub fn new(name: &str, role: Role, until: SystemTime) -> Self {
        Self {
            id: new_id(),
            name: name.to_owned(),
            role,
            made: now(),
            until,
        }
    }

    /// Who has it.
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
        let (made, until) = (seconds(self.made), seconds(self.until));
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

/// A person's or a script's token whose role holds for some owners' services only. It is of a kind of its own, which
/// older control planes refuse.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct OwnerToken {
    /// Who has it, and the role.
    pub person: PersonToken,
    /// Names without commas and spaces.
    pub owners: Vec<String>,
}

impl PersonToken {
    /// Its secret, limited to these owners if there are any.
    ///
    /// # Errors
    /// The authority cannot sign.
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
    use super::*;

    #[test]
    fn a_token_is_taken_in_time_by_its_own_fleet_and_as_it_was_signed() {
        let now = UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let create = || Authority::create(now).expect("made").0;
        let (ours, theirs) = (create(), create());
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
        assert!(matches!(
            check(&text, until),
            Err(TokenError::Expired { .. })
        ));
        let foreign = JoinToken::check(&text, &roots(&theirs), now);
        assert!(matches!(foreign, Err(TokenError::Foreign { .. })));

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
            assert!(
                matches!(checked, Err(TokenError::Malformed { .. })),
                "{none}"
            );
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
            let (at, mut changed) = (at.index(text.len()), text.clone());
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
