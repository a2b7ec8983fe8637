//! The control planes' backup of what was decided. The agent does not read it: it keeps it, and hands it back to a
//! control plane that asks. So new kinds of records need no new agent.

use rampmeter_api::v1;

/// The last one that came.
#[derive(Debug, Default)]
pub(crate) struct HeldBackup {
    /// Empty if none has.
    pub(crate) whole: v1::Backup,
    pub(crate) is_unsaved: bool,
}

impl HeldBackup {
    /// Replaces it. Parts that have not changed come without their records.
    pub(super) fn replace(&mut self, mut next: v1::Backup) {
        for part in next.parts.iter_mut().filter(|part| part.records.is_empty()) {
            let mut held = self.whole.parts.iter_mut();
            if let Some(held) = held.find(|held| held.digest == part.digest) {
                part.records = std::mem::take(&mut held.records);
            }
        }
        (self.whole, self.is_unsaved) = (next, true);
    }

    /// What a hello says of it.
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
            let mut part = v1::BackupPart::default();
            part.digest = vec![digest];
            part.records = records.bytes().map(|byte| vec![byte]).collect();
            backup.parts.push(part);
        }
        backup
    }

    #[test]
    fn only_a_part_with_the_same_digest_keeps_its_records() {
        let mut held = HeldBackup::default();
        held.replace(backup([(1, "a"), (2, "b"), (3, "c")]));
        held.replace(backup([(1, ""), (4, "d"), (5, "")]));
        assert_eq!(held.whole, backup([(1, "a"), (4, "d"), (5, "")]));
    }
}
