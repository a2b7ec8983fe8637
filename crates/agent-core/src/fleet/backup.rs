//! Stores the control plane's backup of its decisions. The agent never interprets the backup, and
//! only returns it to a control plane that requests it. New kinds of records therefore need no
//! agent upgrade.

use rampmeter_api::v1;

/// The most recent backup received from the control plane.
#[derive(Debug, Default)]
pub(crate) struct ReceivedBackup {
    /// The complete backup that the control plane has stored at this agent. It is empty until a
    /// backup arrives.
    pub(crate) whole: v1::Backup,
    pub(crate) is_unsaved: bool,
}

impl ReceivedBackup {
    /// Replaces the stored backup with `next`. The control plane omits the records of parts that
    /// have not changed, so those are copied from the previous backup.
    pub(super) fn replace(&mut self, mut next: v1::Backup) {
        for part in next.parts.iter_mut().filter(|part| part.records.is_empty()) {
            let mut held = self.whole.parts.iter_mut();
            if let Some(held) = held.find(|held| held.digest == part.digest) {
                part.records = std::mem::take(&mut held.records);
            }
        }
        self.whole = next;
        self.is_unsaved = true;
    }

    /// Returns a copy of the stored backup that contains only its digest. The agent sends this in
    /// `Hello` to tell the control plane which backup it holds.
    pub(super) fn for_hello(&self) -> v1::Backup {
        let mut backup = v1::Backup::default();
        backup.digest.clone_from(&self.whole.digest);
        backup
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backup(parts: [(u8, &str); 3]) -> v1::Backup {
        let mut backup = v1::Backup::default();
        for (digest, records) in parts {
            let part = v1::BackupPart {
                digest: vec![digest],
                records: records.bytes().map(|byte| vec![byte]).collect(),
                ..Default::default()
            };
            backup.parts.push(part);
        }
        backup
    }

    #[test]
    fn only_a_part_with_the_same_digest_keeps_its_records() {
        let mut held = ReceivedBackup::default();
        held.replace(backup([(1, "a"), (2, "b"), (3, "c")]));
        held.replace(backup([(1, ""), (4, "d"), (5, "")]));
        assert_eq!(held.whole, backup([(1, "a"), (4, "d"), (5, "")]));
    }
}
