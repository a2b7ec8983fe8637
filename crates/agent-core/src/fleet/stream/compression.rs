//! Sends the agent's large messages as patches, and expands the control plane's patches. The rest of the agent sees
//! only plain messages.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use prost::Message;
use rampmeter_api::{
    compression::Bases,
    v1::{self, connect_request::Message as Up, connect_response::Message as Down},
};
use tonic::Status;

/// A message below this size, in bytes, gains too little from compression.
const COMPRESSED_FROM: usize = 1024;

/// The sending half of one stream.
pub(super) struct Packer {
    /// Whether the control plane has said that it reads patches.
    may_compress: Arc<AtomicBool>,
    bases: Bases,
}

/// The receiving half of one stream.
pub(super) struct Unpacker {
    may_compress: Arc<AtomicBool>,
    bases: Bases,
    /// The size of the largest response, in bytes.
    limit: usize,
}

pub(super) fn halves(limit: usize) -> (Packer, Unpacker) {
    let may_compress = Arc::<AtomicBool>::default();
    let unpacker = Unpacker {
        may_compress: may_compress.clone(),
        bases: Bases::default(),
        limit,
    };
    let bases = Bases::default();
    (
        Packer {
            may_compress,
            bases,
        },
        unpacker,
    )
}

impl Packer {
    pub(super) fn pack(&mut self, mut request: v1::ConnectRequest) -> v1::ConnectRequest {
        if let Some(Up::Hello(hello)) = &mut request.message {
            hello.reads_patches = true;
        }
        if !self.may_compress.load(Relaxed) || request.encoded_len() < COMPRESSED_FROM {
            return request;
        }
        let patch = self.bases.pack(kind(&request), request.encode_to_vec());
        patch.map_or(request, |patch| v1::ConnectRequest {
            patch: Some(patch),
            ..Default::default()
        })
    }
}

/// Returns the kind of the earlier requests that `request` has most in common with.
fn kind(request: &v1::ConnectRequest) -> v1::PatchKind {
    match (&request.message, &request.usage) {
        (Some(Up::Report(_)), _) => v1::PatchKind::Report,
        (_, Some(usage)) if usage.connections.is_some() => v1::PatchKind::Connections,
        (_, Some(usage)) if !usage.latencies.is_empty() => v1::PatchKind::Latencies,
        (_, Some(usage)) if !usage.traffic.is_empty() => v1::PatchKind::Traffic,
        _ => v1::PatchKind::Unspecified,
    }
}

impl Unpacker {
    pub(super) fn unpack(
        &mut self,
        response: v1::ConnectResponse,
    ) -> Result<v1::ConnectResponse, Status> {
        if let Some(Down::Welcome(welcome)) = &response.message {
            self.may_compress.store(welcome.reads_patches, Relaxed);
        }
        let Some(patch) = &response.patch else {
            return Ok(response);
        };
        let expanded = self.bases.unpack(patch, self.limit);
        let expanded = expanded.map(|(response, _)| response);
        expanded.map_err(|error| Status::data_loss(format!("cannot apply a patch: {error}")))
    }
}

#[cfg(test)]
mod tests {
    use rampmeter_api::compression::compress;

    use super::*;

    #[test]
    fn only_a_control_plane_that_says_so_gets_compressed_messages() {
        let large = v1::ConnectRequest {
            received_backup: vec![7; 5000],
            ..Default::default()
        };
        for reads_patches in [false, true] {
            let (mut packer, mut unpacker) = halves(10_000);
            assert_eq!(packer.pack(large.clone()), large);
            let welcome = v1::Welcome {
                reads_patches,
                ..Default::default()
            };
            unpacker.unpack(Down::Welcome(welcome).into()).unwrap();
            let sent = packer.pack(large.clone());
            assert_eq!(sent.encoded_len() < 100, reads_patches);
            assert_eq!(sent == large, !reads_patches);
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
