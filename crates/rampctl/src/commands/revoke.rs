//! Implements `rampctl revoke`. A revocation goes to every listed replica that would not get it
//! through the store.

use std::collections::BTreeSet;

use rampmeter_api::{
    LACKING_HEADER, REPLICA_HEADER,
    v1::{
        LiftRevocationRequest, ListRevocationsRequest, RevokeRequest, RevokeResponse,
        revoke_request::What,
    },
};
use tokio::task::JoinSet;
use tonic::metadata::MetadataValue;

use super::Io;
use crate::{
    cli::{Output, Revoke},
    client::Client,
    failure::Failure,
    view::access,
};

pub(super) async fn run(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    revoke: Revoke,
) -> Result<(), Failure> {
    let (what, subject, why) = match revoke {
        Revoke::Agent { name, why } => (What::Agent(name.clone()), format!("agent {name}"), why),
        Revoke::Person { name, why } => (What::Person(name.clone()), format!("person {name}"), why),
        Revoke::Token { id, why } => (What::TokenId(id.clone()), format!("token {id}"), why),
        Revoke::Lift { subject, why } => {
            let mut request = LiftRevocationRequest::default();
            request.subject.clone_from(&subject);
            request.reason = why.reason;
            request.actor = client.actor(why.actor);
            let answer = client
                .revocations()
                .lift_revocation(client.request(request))
                .await;
            return io.answer(output, &client.answer(answer)?, |_, _| {
                format!("lifted the revocation of {subject}\n")
            });
        }
        Revoke::List => {
            let request = client.request(ListRevocationsRequest {});
            let answer = client.answer(client.identity().list_revocations(request).await)?;
            return io.answer(output, &answer, access::revocations);
        }
    };
    let request = RevokeRequest {
        what: Some(what),
        reason: why.reason,
        actor: client.actor(why.actor),
    };
    let warnings = send_to_all(client, request).await?;
    let answer = RevokeResponse {
        warning: warnings.join("; "),
    };
    io.answer(output, &answer, |_, _| format!("{subject} is revoked\n"))?;
    warnings.iter().try_for_each(|warning| io.warn(warning))
}

/// One replica's response to a revocation.
struct Receipt {
    replica: Vec<String>,
    lacking: Vec<String>,
    warning: String,
}

async fn send(client: &Client, request: RevokeRequest) -> Result<Receipt, Failure> {
    let mut request = client.request(request);
    let headers = request.metadata_mut();
    headers.insert(LACKING_HEADER, MetadataValue::from_static("list"));
    let response = client.identity().revoke(request).await;
    let names = |header: &str| {
        let all = response
            .iter()
            .flat_map(|one| one.metadata().get_all(header));
        Vec::from_iter(all.flat_map(|name| name.to_str()).map(str::to_owned))
    };
    Ok(Receipt {
        replica: names(REPLICA_HEADER),
        lacking: names(LACKING_HEADER),
        warning: client.answer(response)?.warning,
    })
}

/// Sends a revocation to the replicas, and returns the warnings. Fails if no replica accepts it.
async fn send_to_all(client: &Client, request: RevokeRequest) -> Result<Vec<String>, Failure> {
    let first = match send(client, request.clone()).await {
        Err(rejection @ Failure::Refused(_)) => return Err(rejection),
        first => first,
    };
    let others = client.other_addresses();
    let is_stored = first.is_ok() && !others.is_empty() && client.has_store().await;
    let mut calls = JoinSet::new();
    for address in others {
        let (client, request) = (client.clone(), request.clone());
        calls.spawn(async move {
            let call = async {
                let other = client.at(&address).await?;
                if is_stored && other.has_store().await {
                    return Ok(None);
                }
                send(&other, request).await.map(Some)
            };
            let result: Result<_, Failure> = call.await;
            (address, result)
        });
    }
    let (mut receipts, mut failures) = (Vec::new(), Vec::new());
    match first {
        Ok(receipt) => receipts.push(receipt),
        Err(failure) => failures.push((client.address().to_owned(), failure)),
    }
    for (address, result) in calls.join_all().await {
        match result {
            Ok(receipt) => receipts.extend(receipt),
            Err(failure) => failures.push((address, failure)),
        }
    }
    if receipts.is_empty() && !failures.is_empty() {
        return Err(failures.swap_remove(0).1);
    }
    Ok(warnings(&receipts, &failures))
}

fn warnings(receipts: &[Receipt], failures: &[(String, Failure)]) -> Vec<String> {
    let mut all = Vec::new();
    for Receipt { warning, .. } in receipts {
        if !warning.is_empty() && !all.contains(warning) {
            all.push(warning.clone());
        }
    }
    for (address, failure) in failures {
        let why = match failure {
            Failure::Unreachable { reason, .. } => reason.clone(),
            other => other.to_string(),
        };
        all.push(format!(
            "the replica at {address} has not confirmed the revocation ({why}). If it is running \
             without the store, repeat this command or stop that replica"
        ));
    }
    let lacking = receipts.iter().flat_map(|one| &one.lacking);
    let lacking = lacking.filter(|name| receipts.iter().all(|one| !one.replica.contains(name)));
    let lacking = Vec::from_iter(BTreeSet::from_iter(lacking.map(String::as_str)));
    if !lacking.is_empty() {
        all.push(format!(
            "these replicas may lack the revocation: {}. If one is still running, repeat this \
             command with its address in --control-plane, or stop it",
            lacking.join(", ")
        ));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_replicas_that_have_not_confirmed_are_named() {
        let receipt = |replica: &str, lacking: [&str; 2]| Receipt {
            replica: vec![replica.to_owned()],
            lacking: lacking.map(str::to_owned).into(),
            warning: "twice".to_owned(),
        };
        let receipts = [receipt("a", ["b", "c"]), receipt("b", ["a", "c"])];
        let failure = Failure::Unreachable {
            address: String::new(),
            reason: "refused".to_owned(),
        };
        let all = warnings(&receipts, &[("https://c".to_owned(), failure)]);
        assert_eq!(all.len(), 3);
        assert!(all[1].contains("at https://c has not confirmed the revocation (refused)"));
        assert!(all[2].contains("may lack the revocation: c."));
    }
}
