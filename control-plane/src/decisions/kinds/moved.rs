//! Passes the moved kinds of request between the task that decides on them, their readers and the journal.

use std::collections::BTreeMap;

use fleet_rules::{BackendName, Timestamp, kinds::fleet::Move};
use parking_lot::Mutex;
use prost::Message;
use rampmeter_api::store::{SavedKinds, SavedMove, SavedMoves};

/// The kinds of request that avoid each backend.
#[derive(Debug, Default)]
pub(crate) struct MovedKinds {
    shown: Mutex<BTreeMap<BackendName, Moves>>,
    /// Another replica's moves, until the deciding task takes them.
    restored: Mutex<BTreeMap<BackendName, Moves>>,
}

/// The kinds that avoid one backend.
#[derive(Debug)]
pub(super) struct Moves {
    pub(super) list: Vec<Move>,
    /// When a kind last moved, returned or was tested.
    pub(super) changed: Timestamp,
}

impl MovedKinds {
    pub(crate) fn of(&self, name: &BackendName) -> Vec<Move> {
        self.shown
            .lock()
            .get(name)
            .map(|moves| moves.list.clone())
            .unwrap_or_default()
    }

    /// Returns when a kind last moved, returned or was tested at any backend.
    pub(in crate::decisions) fn changed(&self) -> Timestamp {
        let shown = self.shown.lock();
        let times = shown.values().map(|moves| moves.changed);
        times.max().unwrap_or_default()
    }

    pub(super) fn show(&self, all: BTreeMap<BackendName, Moves>) {
        *self.shown.lock() = all;
    }

    pub(super) fn take_restored(&self) -> BTreeMap<BackendName, Moves> {
        std::mem::take(&mut self.restored.lock())
    }

    /// Returns the moves for the [journal](crate::decisions::learned).
    pub(in crate::decisions) fn save(&self) -> Vec<u8> {
        let mut saved = SavedKinds::default();
        let shown = self.shown.lock();
        for (name, moves) in shown
            .iter()
            .filter(|(_, moves)| moves.changed > Timestamp::default())
        {
            let mut backend = SavedMoves::default();
            (backend.backend, backend.changed_ms) = (name.to_string(), moves.changed.as_millis());
            for one in &moves.list {
                let mut wire = SavedMove::default();
                (wire.kind, wire.group, wire.test_ms) =
                    (one.kind, one.group, one.test_at.as_millis());
                backend.moves.push(wire);
            }
            saved.backends.push(backend);
        }
        saved.encode_to_vec()
    }

    pub(in crate::decisions) fn restore(&self, body: &[u8]) {
        let read = |backend: SavedMoves| {
            let list = backend.moves.iter().map(|one| Move {
                kind: one.kind,
                group: one.group,
                test_at: Timestamp::from_millis(one.test_ms),
            });
            let moves = Moves {
                list: list.collect(),
                changed: Timestamp::from_millis(backend.changed_ms),
            };
            Some((BackendName::parse(&backend.backend).ok()?, moves))
        };
        let saved = SavedKinds::decode(body).unwrap_or_default();
        *self.restored.lock() = saved.backends.into_iter().filter_map(read).collect();
    }
}
