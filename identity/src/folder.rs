//! The folder with a program's certificate: `ca.pem`, `cert.pem` and `key.pem`; a control plane
//! that signs has `ca.key` as well. cert-manager's names for the three work, too.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt, fchown},
    path::{Path, PathBuf},
};

/// The certificates of the authorities that are trusted: one or more.
pub const AUTHORITY: &str = "ca.pem";
/// The authority's key.
pub const AUTHORITY_KEY: &str = "ca.key";
/// By it the former authority vouches for the one that signs.
pub const VOUCHER: &str = "voucher.pem";
/// The program's certificate.
pub const CERTIFICATE: &str = "cert.pem";
/// Its key.
pub const KEY: &str = "key.pem";

/// The same three as cert-manager names them.
const OF_CERT_MANAGER: [&str; 3] = ["ca.crt", "tls.crt", "tls.key"];

/// A file that cannot be read or written.
#[derive(Debug, thiserror::Error)]
#[error("{}: {error}", path.display())]
pub struct FolderError {
    path: PathBuf,
    error: io::Error,
}

/// A folder with certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Folder(PathBuf);

impl Folder {
    /// The folder at `path`, which is made where it is missing.
    ///
    /// # Errors
    /// It cannot be made.
    pub fn open(path: &Path) -> Result<Self, FolderError> {
        let made = fs::create_dir_all(path);
        made.map_err(|error| FolderError {
            path: path.to_owned(),
            error,
        })?;
        Ok(Self(path.to_owned()))
    }

    /// The folder at `path`, which may be missing.
    pub fn at(path: &Path) -> Self {
        Self(path.to_owned())
    }

    /// The names of the authorities, the certificate and its key in this folder.
    pub fn names(&self) -> [&'static str; 3] {
        let has = |name: &str| self.path(name).exists();
        let [authority, certificate, key] = OF_CERT_MANAGER;
        let is_theirs = match has(AUTHORITY) {
            // Beside our files it may be a certificate for something else.
            true => fs::read(self.path(certificate))
                .is_ok_and(|pem| crate::Certificate::from_pem(&pem).is_ok()),
            false => OF_CERT_MANAGER.into_iter().any(has),
        };
        match is_theirs && !has(CERTIFICATE) {
            false => [AUTHORITY, CERTIFICATE, KEY],
            true if has(AUTHORITY) && !has(authority) => [AUTHORITY, certificate, key],
            true => OF_CERT_MANAGER,
        }
    }

    /// A file's path.
    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Waits until no other process has the folder, and keeps it until the result is dropped.
    ///
    /// # Errors
    /// The file system's.
    pub fn lock(&self) -> Result<File, FolderError> {
        let lock = File::open(&self.0).and_then(|folder| folder.lock().map(|()| folder));
        lock.map_err(|error| FolderError {
            path: self.0.clone(),
            error,
        })
    }

    /// A file's text; `None`: there is none.
    ///
    /// # Errors
    /// It is there and cannot be read.
    pub fn read(&self, name: &str) -> Result<Option<String>, FolderError> {
        let bytes = self.read_bytes(name)?;
        let text = bytes.map(String::from_utf8).transpose();
        text.map_err(|_| FolderError {
            path: self.path(name),
            error: io::Error::new(io::ErrorKind::InvalidData, "it is no text"),
        })
    }

    /// A file's bytes; `None`: there is none.
    ///
    /// # Errors
    /// It is there and cannot be read.
    pub fn read_bytes(&self, name: &str) -> Result<Option<Vec<u8>>, FolderError> {
        let path = self.path(name);
        match fs::read(&path) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(FolderError { path, error }),
        }
    }

    /// Removes a file.
    ///
    /// # Errors
    /// The file system's.
    pub fn remove(&self, name: &str) -> Result<(), FolderError> {
        let path = self.path(name);
        fs::remove_file(&path).map_err(|error| FolderError { path, error })
    }

    /// Writes a file that only its owner can read, whole or not at all.
    ///
    /// # Errors
    /// The file system's.
    pub fn write(&self, name: &str, text: impl AsRef<[u8]>) -> Result<(), FolderError> {
        let path = self.path(name);
        let new = self.path(&format!("{name}.new"));
        let write = || {
            // One that an interrupted write has left may have other rights.
            match fs::remove_file(&new) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
            let mut file = OpenOptions::new()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(&new)?;
            // Of whoever has the folder: the program that reads it may be another user's.
            let owner = fs::metadata(&self.0)?;
            let _ = fchown(&file, Some(owner.uid()), Some(owner.gid()));
            file.write_all(text.as_ref())?;
            file.sync_all()?;
            fs::rename(&new, &path)
        };
        write().map_err(|error| FolderError { path, error })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_key_is_its_owner_s_alone() {
        let dir = tempfile::tempdir().expect("a folder");
        let folder = Folder::open(&dir.path().join("pki")).expect("made");
        assert!(folder.read(KEY).expect("readable").is_none());
        for text in ["one", "two"] {
            folder.write(KEY, text).expect("written");
            assert_eq!(folder.read(KEY).expect("readable").as_deref(), Some(text));
        }
        let mode = fs::metadata(folder.path(KEY)).expect("there").permissions();
        assert_eq!(mode.mode() & 0o777, 0o600);
    }
}
