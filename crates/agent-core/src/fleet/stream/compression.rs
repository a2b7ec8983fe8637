//! Compresses the agent's large messages, and expands the control plane's patches. The rest of the agent sees
//! only plain messages.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use prost::Message;
use rampmeter_api::{
    compression::{compress, decompress},
    v1::{self, connect_request::Message as Up, connect_response::Message as Down},
};
use tonic::Status;

/// A message below this size, in bytes, gains too little from compression.
const COMPRESSED_FROM: usize = 1024;

/// The sending half of one stream.
pub(super) struct Packer {
    /// Whether the control plane has said that it reads compressed messages.
    may_compress: Arc<AtomicBool>,
}

/// The receiving half of one stream.
pub(super) struct Unpacker {
    may_compress: Arc<AtomicBool>,
    /// The encoded response in the last patch of each kind.
    bases: BTreeMap<v1::PatchKind, Vec<u8>>,
    /// The size of the largest response, in bytes.
    limit: usize,
}

pub(super) fn halves(limit: usize) -> (Packer, Unpacker) {
    let may_compress = Arc::<AtomicBool>::default();
    let unpacker = Unpacker {
        may_compress: may_compress.clone(),
        bases: BTreeMap::new(),
        limit,
    };
    (Packer { may_compress }, unpacker)
}

impl Packer {
    pub(super) fn pack(&self, mut request: v1::ConnectRequest) -> v1::ConnectRequest {
        if let Some(Up::Hello(hello)) = &mut request.message {
            hello.reads_patches = true;
        }
        if !self.may_compress.load(Relaxed) || request.encoded_len() < COMPRESSED_FROM {
            return request;
        }
        compress(&request.encode_to_vec(), &[]).map_or(request, |compressed| v1::ConnectRequest {
            compressed,
            ..Default::default()
        })
    }
}

impl Unpacker {
    pub(super) fn unpack(
        &mut self,
        response: v1::ConnectResponse,
    ) -> Result<v1::ConnectResponse, Status> {
        if let Some(Down::Welcome(welcome)) = &response.message {
            self.may_compress.store(welcome.reads_compressed, Relaxed);
        }
        let Some(patch) = &response.patch else {
            return Ok(response);
        };
        let base = self.bases.entry(patch.kind()).or_default();
        let expanded = decompress(&patch.data, base, self.limit).and_then(|bytes| {
            *base = bytes;
            Ok(v1::ConnectResponse::decode(&base[..])?)
        });
        expanded.map_err(|error| Status::data_loss(format!("cannot apply a patch: {error}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_control_plane_that_says_so_gets_compressed_messages() {
        let large = v1::ConnectRequest {
            received_backup: vec![7; 5000],
            ..Default::default()
        };
        for reads_compressed in [false, true] {
            let (packer, mut unpacker) = halves(10_000);
            assert_eq!(packer.pack(large.clone()), large);
            let welcome = v1::Welcome {
                reads_compressed,
                ..Default::default()
            };
            unpacker.unpack(Down::Welcome(welcome).into()).unwrap();
            let sent = packer.pack(large.clone());
            assert_eq!(sent.encoded_len() < 100, reads_compressed);
            assert_eq!(sent == large, !reads_compressed);
        }
    }

    #[test]
    fn each_patch_applies_to_the_previous_one_of_its_kind() {
        let config = |revision| {
            let yaml = String::from_iter((0..1000).map(|n| format!("{}\n", n * n)));
            v1::ConnectResponse::from(Down::Config(v1::Config {
                revision,
                yaml,
                unchanged: false,
            }))
        };
        let patch = |kind: v1::PatchKind, revision, base: &[u8]| v1::ConnectResponse {
            patch: Some(v1::Patch {
                kind: kind.into(),
                data: compress(&config(revision).encode_to_vec(), base).unwrap(),
            }),
            ..Default::default()
        };
        let (_, mut unpacker) = halves(10_000);
        let (file, first) = (v1::PatchKind::FleetFile, config(1).encode_to_vec());
        assert_eq!(unpacker.unpack(patch(file, 1, &[])).unwrap(), config(1));
        let backup = patch(v1::PatchKind::Backup, 2, &first);
        assert!(unpacker.unpack(backup).is_err());
        assert_eq!(unpacker.unpack(patch(file, 2, &first)).unwrap(), config(2));
    }
}
