//! Parses the rules of `--oidc-role`, and matches them against a token's claims.

use identity::Role;
use serde_json::Value;

/// The attribute names that can start a component of an LDAP distinguished name. They are used to
/// tell a comma inside such a name from a comma that separates two role rules.
const LDAP_ATTRIBUTES: [&str; 8] = ["c", "cn", "dc", "l", "o", "ou", "st", "uid"];

/// The claims whose value is a space-separated list (RFC 8693 §4.2).
const SCOPES: [&str; 2] = ["scope", "scp"];

/// A rule that grants a role to tokens with a given claim value, written `CLAIM=VALUE=ROLE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RoleRule {
    /// The name of the claim. Dots select nested claims.
    pub claim: String,
    /// The value that the claim must equal or, if the claim is a list, contain.
    pub value: String,
    /// The role that a matching token gets.
    pub role: Role,
}

impl std::str::FromStr for RoleRule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let split = text.split_once('=').zip(text.rsplit_once('='));
        let parsed = split.and_then(|((claim, rest), (_, role))| {
            let value = rest.strip_suffix(role)?.strip_suffix('=')?;
            let role = Role::parse(role)?;
            (!claim.is_empty() && !value.is_empty()).then(|| Self {
                claim: claim.to_owned(),
                value: value.to_owned(),
                role,
            })
        });
        parsed.ok_or_else(|| {
            "use CLAIM=VALUE=ROLE with a role of viewer, operator or admin, for example \
             groups=sre=operator; or ROLE:OWNER for one owner's services"
                .to_owned()
        })
    }
}

impl RoleRule {
    /// Parses a comma-separated list of role rules. A comma does not end a rule if it is inside an
    /// LDAP name or is escaped as `\,`. A rule that ends in `ROLE:OWNER` is returned together with
    /// that owner's name.
    pub(crate) fn parse_list(text: &str) -> Result<Vec<(Self, Option<String>)>, String> {
        let mut rules: Vec<String> = Vec::new();
        for part in text.split(',') {
            match rules.last_mut() {
                Some(rule) if rule.ends_with('\\') => {
                    rule.pop();
                    rule.extend([",", part]);
                }
                Some(rule) if continues_ldap_name(rule, part) => rule.extend([",", part]),
                _ => rules.push(part.to_owned()),
            }
        }
        let read = |text: &String| match text
            .rsplit_once(':')
            .filter(|(_, owner)| fleet_config::owners::is_name(owner))
        {
            Some((rule, owner)) => Ok((rule.parse()?, Some(owner.to_owned()))),
            None => Ok((text.parse()?, None)),
        };
        rules.iter().map(read).collect()
    }

    pub(super) fn is_met_by(&self, claims: &Value) -> bool {
        let is_it = |value: &Value| match value {
            Value::String(text) => {
                let is_scope = SCOPES.contains(&self.claim.as_str());
                *text == self.value || is_scope && text.split(' ').any(|word| word == self.value)
            }
            Value::Bool(flag) => self.value.parse() == Ok(*flag),
            Value::Number(number) => self.value == number.to_string(),
            _ => false,
        };
        match find(claims, &self.claim) {
            Some(Value::Array(values)) => values.iter().any(is_it),
            value => value.is_some_and(is_it),
        }
    }
}

/// Returns whether `next`, the text after a comma, continues an LDAP name in `rule` instead of
/// starting a new rule. For example, `OU=…` continues `CLAIM=CN=sre`. A rule that already ends in a
/// role is never continued.
fn continues_ldap_name(rule: &str, next: &str) -> bool {
    let is_attribute = |part: &str| {
        let (name, _) = part.split_once('=').unwrap_or_default();
        LDAP_ATTRIBUTES
            .iter()
            .any(|known| known.eq_ignore_ascii_case(name.trim()))
    };
    let (_, value) = rule.split_once('=').unwrap_or_default();
    let has_role = value.split(',').any(|part| part.matches('=').count() > 1);
    is_attribute(value) && !has_role && is_attribute(next)
}

/// Looks up a claim by its dotted path. A claim's own name may contain dots too, as in
/// `kubernetes.io.namespace`.
fn find<'c>(claims: &'c Value, path: &str) -> Option<&'c Value> {
    claims.get(path).or_else(|| {
        let mut dots = path.match_indices('.');
        dots.find_map(|(at, _)| find(claims.get(&path[..at])?, &path[at + 1..]))
    })
}
