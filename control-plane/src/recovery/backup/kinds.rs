//! Defines the kinds of decisions that a backup contains, and how each is saved and restored. A
//! table of decisions that is added to the journal is backed up automatically, without any change
//! here.

use std::{fmt, time::SystemTime};

use prost::Message;
use rampmeter_api::v1;

use crate::{
    auth::{self, Access, AuthContext},
    state::{
        config,
        journal::{AnyTable, Journal, Record},
    },
    store::{AccessRecord, ConfigRecord, codec},
};

/// A kind of decision that is saved as one part of a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The active configuration, without the candidate configuration.
    Config,
    /// The records in the named table of the journal, which holds the decisions that replicas
    /// share, such as endpoint drains and rollouts.
    Journal(&'static str),
    /// The revocations of agents, people and tokens. The records of who used or created each token
    /// are not backed up, because they change whenever an agent joins.
    Revocations,
}

impl Kind {
    /// Returns all kinds of decisions in a backup, in the order in which they are restored. The
    /// configuration comes first, because other decisions refer to it.
    pub(super) fn all(journal: &Journal) -> Vec<Self> {
        let mut all = vec![Self::Config];
        all.extend(
            journal
                .lock()
                .decisions()
                .map(|table| Self::Journal(table.kind())),
        );
        all.push(Self::Revocations);
        all
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Config => "config",
            Self::Journal(kind) => kind,
            Self::Revocations => "revocations",
        }
    }

    /// Encodes this replica's decisions of this kind as one part of a backup. Replicas with the
    /// same state produce the same bytes.
    pub(super) fn save(self, ctx: &AuthContext) -> v1::BackupPart {
        let mut part = v1::BackupPart::default();
        self.name().clone_into(&mut part.kind);
        part.records = match self {
            Self::Config => Vec::from_iter(ctx.config().map(|fleet| {
                codec::encode_config(&ConfigRecord {
                    candidate: None,
                    ..(&*fleet).into()
                })
            })),
            Self::Journal(kind) => {
                in_table(&ctx.journal, kind, |table| table.save(ctx.clock.now()))
            }
            Self::Revocations => vec![codec::encode_access(&own_revocations(&ctx.access))],
        };
        part
    }

    /// Returns whether `backup` has decisions of this kind that this replica lacks.
    pub(super) fn lacks(self, ctx: &AuthContext, backup: &v1::Backup) -> bool {
        match self {
            Self::Config => config_of(backup).is_some_and(|copy| config::lacks(ctx, &copy)),
            Self::Journal(kind) => in_table(&ctx.journal, kind, |table| {
                table.lacks(self.records(backup), ctx.clock.now())
            }),
            Self::Revocations => own_revocations(&ctx.access).merge(&revocations_of(backup)),
        }
    }

    /// Merges the decisions of this kind from `backup` into this replica's state. They are then
    /// written to the store like any change made on this replica.
    pub(super) async fn restore(self, ctx: &AuthContext, backup: &v1::Backup) {
        match self {
            Self::Config => {
                if let Some(copy) = config_of(backup) {
                    config::restore(ctx, &copy).await;
                }
            }
            Self::Journal(kind) => in_table(&ctx.journal, kind, |table| {
                table.restore(self.records(backup), ctx.clock.now());
            }),
            Self::Revocations => auth::restore(ctx, &revocations_of(backup)).await,
        }
    }

    fn records(self, backup: &v1::Backup) -> &[Vec<u8>] {
        let part = backup.parts.iter().find(|part| part.kind == self.name());
        part.map_or(&[], |part| &part.records)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Config => f.write_str("the configuration"),
            Self::Journal("order") => f.write_str("overrides and region drains"),
            Self::Journal("command") => f.write_str("the authors of commands"),
            Self::Journal(kind) => write!(f, "{}s", kind.replace('-', " ")),
            Self::Revocations => f.write_str("revocations"),
        }
    }
}

pub(super) fn in_words(kinds: &[Kind]) -> String {
    Vec::from_iter(kinds.iter().map(Kind::to_string)).join(", ")
}

pub(super) fn config_of(backup: &v1::Backup) -> Option<ConfigRecord> {
    let record = codec::decode_config(Kind::Config.records(backup).first()?).ok();
    record.filter(config::is_plausible)
}

/// Returns the configuration in `backup`, after adding the digests of the files of the backup's
/// rollouts to its list of known fleet files.
///
/// That list is used to recognise the backup as this fleet's. The rollouts' files are included
/// because a restarted replica may have loaded one of them from its disk.
pub(super) fn config_with_staged(backup: &v1::Backup) -> Option<ConfigRecord> {
    let mut record = config_of(backup)?;
    let rollouts = Kind::Journal(v1::Rollout::KIND).records(backup);
    record.digests.extend(
        rollouts
            .iter()
            .flat_map(|bytes| v1::Rollout::decode(&bytes[..]))
            .map(|rollout| rollout.input_digest),
    );
    Some(record)
}

fn revocations_of(backup: &v1::Backup) -> AccessRecord {
    let bytes = Kind::Revocations.records(backup).first();
    let mut record = bytes
        .and_then(|bytes| codec::decode_access(bytes).ok())
        .unwrap_or_default();
    record.expire(SystemTime::now());
    record
}

fn own_revocations(access: &Access) -> AccessRecord {
    AccessRecord {
        revocations: access.record.borrow().revocations.clone(),
        ..AccessRecord::default()
    }
}

fn in_table<T: Default>(
    journal: &Journal,
    kind: &str,
    act: impl FnOnce(&mut dyn AnyTable) -> T,
) -> T {
    let mut tables = journal.lock();
    let table = tables.decisions().find(|table| table.kind() == kind);
    table.map(act).unwrap_or_default()
}
