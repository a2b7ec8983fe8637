//! Who calls, who was refused, what is revoked.

use rampmeter_api::v1::{GetCallerResponse, ListRevocationsResponse, RefusedAgent};

use crate::{
    style::{Tone, Word},
    table::Table,
    view::Eye,
    words,
};

pub(crate) fn caller(caller: &GetCallerResponse, _: Eye) -> String {
    match &*breaker_core::text::escape(&caller.name) {
        "" => "nobody in particular: no token or certificate was shown\n".to_owned(),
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

/// Callers that were refused as agents; empty if there are none.
pub(crate) fn refused(all: &[RefusedAgent], eye: Eye) -> String {
    if all.is_empty() {
        return String::new();
    }
    let mut table = Table::new(&["REFUSED", "ADDRESS", "LAST", "ATTEMPTS", "WHY"]);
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
