//! Renders the user's identity, and the lists of tokens, revocations and rejected agents.

use rampmeter_api::v1::{
    GetCallerResponse, ListRevocationsResponse, ListTokensResponse, RefusedAgent,
};

use crate::{
    style::{Tone, Word},
    table::Table,
    view::Eye,
    words,
};

pub(crate) fn caller(caller: &GetCallerResponse, _: Eye) -> String {
    match &*fleet_rules::text::escape(&caller.name) {
        "" => "anonymous: no token or certificate was presented\n".to_owned(),
        name => format!(
            "{name}, {}, until {} UTC\n",
            caller.role,
            words::clock(caller.expire_time)
        ),
    }
}

pub(crate) fn revocations(all: &ListRevocationsResponse, eye: Eye) -> String {
    let mut table = Table::new(&["REVOKED", "SINCE (UTC)", "BY", "REASON"]);
    for revocation in &all.revocations {
        table.row([
            Word::plain(&revocation.subject),
            words::clock(revocation.revoke_time).into(),
            Word::plain(&revocation.actor),
            Word::plain(&revocation.reason),
        ]);
    }
    table.render(eye.colour)
}

pub(crate) fn tokens(all: &ListTokensResponse, eye: Eye) -> String {
    let mut table = Table::new(&[
        "ID",
        "NAME",
        "ROLE",
        "EXPIRES",
        "CREATED (UTC)",
        "BY",
        "REASON",
    ]);
    for token in &all.tokens {
        table.row([
            Word::plain(&token.id),
            Word::plain(&token.name),
            Word::plain(match &token.owners[..] {
                [] => token.role.clone(),
                owners => format!("{}:{}", token.role, owners.join(",")),
            }),
            if token.revoked {
                Word::new("revoked", Tone::Bad)
            } else {
                words::until(token.expire_time, eye.now)
                    .unwrap_or_default()
                    .into()
            },
            words::clock(token.create_time).into(),
            Word::plain(&token.actor),
            Word::plain(&token.reason),
        ]);
    }
    table.render(eye.colour)
}

/// Renders a table of the agents whose connections were rejected, or an empty string if there are
/// none.
pub(crate) fn refused(all: &[RefusedAgent], eye: Eye) -> String {
    if all.is_empty() {
        return String::new();
    }
    let mut table = Table::new(&["REJECTED", "ADDRESS", "LAST", "ATTEMPTS", "REASON"]);
    for refused in all {
        let name = match &refused.name[..] {
            "" => "-",
            name => name,
        };
        table.row([
            Word::new(name, Tone::Bad),
            Word::plain(&refused.address),
            words::ago(refused.last_time, eye.now).into(),
            Word::plain(refused.attempts),
            Word::plain(&refused.reason),
        ]);
    }
    format!("\n{}", table.render(eye.colour))
}
