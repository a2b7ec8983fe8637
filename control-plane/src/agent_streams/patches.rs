//! Turns a large message to an agent into a patch against the previous one of its kind. Most agents get the
//! same messages, so their streams share the work and the memory.

use std::collections::VecDeque;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use rampmeter_api::{compression, v1};

/// A message below this size, in bytes, is sent as it is.
const PATCHED_FROM: usize = 1024;

/// The number of recent patches that are kept for other streams.
const KEPT: usize = 8;

/// The patches that were made last, newest first.
#[derive(Debug, Default)]
pub(super) struct Patches(Mutex<VecDeque<Made>>);

#[derive(Debug)]
struct Made {
    base: Bytes,
    message: Bytes,
    /// The encoded response with the patch.
    patch: Bytes,
}

impl Patches {
    /// Returns the encoded response to send for `message`. `base` is the message in the stream's previous
    /// patch of this kind, and is advanced if the response is a patch.
    pub(super) fn pack(&self, kind: v1::PatchKind, base: &mut Bytes, message: Bytes) -> Bytes {
        if message.len() < PATCHED_FROM {
            return message;
        }
        let mut recent = self.0.lock();
        let mut same = recent.iter().filter(|made| made.message == message);
        if let Some(made) = same.clone().find(|made| made.base == base[..]) {
            *base = made.message.clone();
            return made.patch.clone();
        }
        let message = same
            .next()
            .map_or(message.clone(), |made| made.message.clone());
        let Ok(data) = compression::compress(&message, base) else {
            return message;
        };
        let kind = kind.into();
        let response = v1::ConnectResponse {
            patch: Some(v1::Patch { kind, data }),
            ..Default::default()
        };
        let patch = Bytes::from(response.encode_to_vec());
        recent.truncate(KEPT - 1);
        recent.push_front(Made {
            base: std::mem::replace(base, message.clone()),
            message,
            patch: patch.clone(),
        });
        patch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIND: v1::PatchKind = v1::PatchKind::FleetFile;

    fn config(revision: u64) -> v1::ConnectResponse {
        let line = |n: u64| format!("{:x}\n", n.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let config = v1::Config {
            revision,
            yaml: (0..1000).map(line).collect(),
            unchanged: false,
        };
        v1::connect_response::Message::Config(config).into()
    }

    #[test]
    fn each_stream_gets_a_patch_against_what_it_has() {
        let patches = Patches::default();
        let mut streams = <[(Bytes, compression::Bases); 3]>::default();
        let mut send = |stream: usize, revision| {
            let (base, received) = &mut streams[stream];
            let sent = patches.pack(KIND, base, config(revision).encode_to_vec().into());
            let patch = v1::ConnectResponse::decode(&sent[..]).unwrap().patch;
            let (read, _) = received.unpack(&patch.unwrap(), 1 << 20).unwrap();
            assert_eq!(config(revision), read);
            sent
        };
        assert_eq!(send(0, 1).as_ptr(), send(1, 1).as_ptr(), "they share it");
        assert!(send(0, 2).len() < 100);
        assert!(send(2, 2).len() > 5000, "it has no base");
        for stream in 0..3 {
            assert!(send(stream, 3).len() < 100);
        }
    }

    #[test]
    fn a_small_message_leaves_the_base_alone() {
        let (mut base, small) = (Bytes::from("base"), Bytes::from("small"));
        assert_eq!(Patches::default().pack(KIND, &mut base, small), "small");
        assert_eq!(base, "base");
    }
}
