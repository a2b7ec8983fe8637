//! Checks that a team's change makes agents read only files that the team is allowed to use.

use std::{
    collections::BTreeSet,
    path::{Component, PathBuf},
};

use super::{Change, grant_key};
use crate::model::Service;

/// Returns the files with secrets that a service uses: its TLS client key, and the files whose
/// contents are sent as header values.
pub(super) fn secret(service: &Service) -> Vec<&PathBuf> {
    let key = service.tls.client.iter().map(|pair| &pair.key_file);
    service.value_files().chain(key).collect()
}

/// Returns all files that a service refers to, including certificates and public keys.
pub(super) fn all(service: &Service) -> Vec<&PathBuf> {
    let mut files = secret(service);
    files.extend(&service.tls.ca_file);
    files.extend(service.tls.client.iter().map(|pair| &pair.cert_file));
    for access in service.all_filters().flat_map(|filters| &filters.access) {
        if let Some(jwt) = &access.jwt {
            files.extend(jwt.jwks_file.iter().chain(&jwt.ca_file));
        }
        files.extend(access.forward_auth.iter().flat_map(|auth| &auth.ca_file));
    }
    files
}

impl Change<'_> {
    /// Rejects a change that makes agents read a file which the owners may not use. A file is
    /// allowed if an admin has granted it, or if the owners' services or `defaults` already use it.
    ///
    /// `files_of` selects which of a service's files are compared. The check runs separately for
    /// secret files, so that using a file as a certificate does not entitle an owner to send its
    /// contents in a header.
    pub(super) fn foreign_files(&self, files_of: fn(&Service) -> Vec<&PathBuf>) -> Vec<String> {
        let known = self.own_live().chain([&self.live.defaults]);
        let in_use = BTreeSet::from_iter(known.flat_map(files_of));
        let is_granted = |path: &PathBuf| {
            let mut folders = self.grants().flat_map(|owner| &owner.files);
            folders.any(|folder| path.starts_with(folder))
                && path.components().all(|part| part != Component::ParentDir)
        };
        let found = self.own_changed().filter_map(|(name, service)| {
            let mut files = files_of(service).into_iter();
            let path = files.find(|path| !is_granted(path) && !in_use.contains(path))?;
            Some(format!(
                "services.{name} reads {}, which is not under {}",
                path.display(),
                grant_key(service, "files")
            ))
        });
        found.collect()
    }
}
