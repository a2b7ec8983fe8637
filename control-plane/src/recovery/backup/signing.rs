//! Computes and verifies a backup's digests and signature. Without `--pki`, backups are unsigned,
//! because anyone who can connect as an agent can then change everything anyway.

use std::time::SystemTime;

use rampmeter_api::v1;
use ring::digest::{Context, SHA256};

use crate::{auth::Access, grpc_errors};

/// The maximum number of parts that a valid backup may have. A backup has one part for each kind of
/// decision, and far fewer kinds exist.
const MOST_PARTS: usize = 64;

/// The maximum length of the error text for a backup's invalid signature. The text is limited
/// because it may quote a certificate that the agent sent.
const REASON_LIMIT: usize = 200;

/// Fills in the backup's digests, and signs it if `--pki` is set.
pub(super) fn sign(access: &Access, backup: &mut v1::Backup) {
    for part in &mut backup.parts {
        part.digest = of_part(part);
    }
    backup.digest = of_whole(backup);
    match access
        .pki
        .as_ref()
        .map(|pki| pki.current().own.sign(&backup.digest))
    {
        Some(Ok(signed)) => (backup.signature, backup.certificate) = signed,
        Some(Err(error)) => {
            tracing::error!(%error, "cannot sign the backups that agents keep, so those backups cannot be used to \
                 restore decisions");
        }
        None => {}
    }
}

/// Checks that `backup` is unmodified. With `--pki`, also checks that it was signed by a control
/// plane whose certificate comes from this fleet's CA.
pub(super) fn check(access: &Access, backup: &v1::Backup) -> Result<(), String> {
    let is_whole = backup.parts.len() <= MOST_PARTS
        && backup.digest == of_whole(backup)
        && backup.parts.iter().all(|part| part.digest == of_part(part));
    if !is_whole {
        return Err("the backup was modified".to_owned());
    }
    let Some(pki) = &access.pki else {
        return Ok(());
    };
    let checked = pki.current().roots.check_signature(
        &backup.digest,
        &backup.signature,
        &backup.certificate,
        SystemTime::now(),
    );
    checked.map_err(|why| {
        format!(
            "the backup's signature is invalid: {}",
            grpc_errors::shorten(&why.to_string(), REASON_LIMIT)
        )
    })
}

fn of_part(part: &v1::BackupPart) -> Vec<u8> {
    digest(&part.kind, part.records.iter())
}

fn of_whole(backup: &v1::Backup) -> Vec<u8> {
    digest(&backup.fleet, backup.parts.iter().map(|part| &part.digest))
}

fn digest<'a>(name: &'a str, items: impl Iterator<Item = &'a Vec<u8>>) -> Vec<u8> {
    let mut hash = Context::new(&SHA256);
    for item in [name.as_bytes()]
        .into_iter()
        .chain(items.map(Vec::as_slice))
    {
        hash.update(&(item.len() as u64).to_be_bytes());
        hash.update(item);
    }
    hash.finish().as_ref().to_vec()
}
