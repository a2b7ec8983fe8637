//! The directory that holds a program's certificate files: `ca.pem`, `cert.pem` and `key.pem`.
//! cert-manager's names for them (`ca.crt`, `tls.crt` and `tls.key`) are accepted too. A control
//! plane that issues certificates also has `ca.key`.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt, fchown},
    path::{Path, PathBuf},
};

/// The size limit for each file. The largest is the list of revocations.
const MAX_FILE_BYTES: u64 = 64 << 20;

/// The name of the file with the certificates of one or more trusted CAs.
pub const AUTHORITY: &str = "ca.pem";
/// The name of the file with the CA's private key.
pub const AUTHORITY_KEY: &str = "ca.key";
/// The name of the file that holds the current CA's certificate, cross-signed by the previous CA.
/// After a CA rotation, this certificate lets peers connect even if they still trust only the
/// previous CA.
pub const VOUCHER: &str = "voucher.pem";
/// The name of the file with the program's own certificate.
pub const CERTIFICATE: &str = "cert.pem";
/// The name of the file with the program's private key.
pub const KEY: &str = "key.pem";

/// The names that cert-manager uses for the CA, certificate and key files.
const OF_CERT_MANAGER: [&str; 3] = ["ca.crt", "tls.crt", "tls.key"];

/// An error in reading or writing a file, with the file's path.
#[derive(Debug, thiserror::Error)]
#[error("{}: {error}", path.display())]
pub struct FolderError {
    path: PathBuf,
    error: io::Error,
}

/// A directory that holds certificate files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Folder(PathBuf);

impl Folder {
    /// Opens the directory at `path`, creating it if necessary.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub fn open(path: &Path) -> Result<Self, FolderError> {
        let made = fs::create_dir_all(path);
        made.map_err(|error| FolderError {
            path: path.to_owned(),
            error,
        })?;
        Ok(Self(path.to_owned()))
    }

    /// Refers to the directory at `path` without creating it.
    pub fn at(path: &Path) -> Self {
        Self(path.to_owned())
    }

    /// Returns the names of the CA, certificate and key files in this directory. The names are
    /// Rampmeter's or cert-manager's, depending on which files exist.
    pub fn names(&self) -> [&'static str; 3] {
        let has = |name: &str| self.path(name).exists();
        let [authority, certificate, key] = OF_CERT_MANAGER;
        let is_theirs = if has(AUTHORITY) {
            // Next to Rampmeter's `ca.pem`, a file named `tls.crt` may be unrelated to the fleet.
            // Use `tls.crt` only if it parses as a Rampmeter certificate.
            bounded_files::read_without_timeout(&self.path(certificate), MAX_FILE_BYTES)
                .is_ok_and(|pem| crate::Certificate::from_pem(&pem).is_ok())
        } else {
            OF_CERT_MANAGER.into_iter().any(has)
        };
        if !is_theirs || has(CERTIFICATE) {
            [AUTHORITY, CERTIFICATE, KEY]
        } else if has(AUTHORITY) && !has(authority) {
            [AUTHORITY, certificate, key]
        } else {
            OF_CERT_MANAGER
        }
    }

    /// Returns the path of a file in this directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Waits for an exclusive lock on the directory, which is held until the returned file is
    /// dropped.
    ///
    /// # Errors
    /// Fails if the directory cannot be opened or locked.
    pub fn lock(&self) -> Result<File, FolderError> {
        let lock = File::open(&self.0).and_then(|folder| folder.lock().map(|()| folder));
        lock.map_err(|error| FolderError {
            path: self.0.clone(),
            error,
        })
    }

    /// Reads a text file, or returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the file exists but cannot be read as text.
    pub fn read(&self, name: &str) -> Result<Option<String>, FolderError> {
        let bytes = self.read_bytes(name)?;
        let text = bytes.map(String::from_utf8).transpose();
        text.map_err(|_| FolderError {
            path: self.path(name),
            error: io::Error::new(io::ErrorKind::InvalidData, "the file is not UTF-8 text"),
        })
    }

    /// Reads a file, or returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the file exists but cannot be read.
    pub fn read_bytes(&self, name: &str) -> Result<Option<Vec<u8>>, FolderError> {
        let path = self.path(name);
        match bounded_files::read_without_timeout(&path, MAX_FILE_BYTES) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(FolderError { path, error }),
        }
    }

    /// Removes a file.
    ///
    /// # Errors
    /// Fails if the file does not exist or cannot be removed.
    pub fn remove(&self, name: &str) -> Result<(), FolderError> {
        let path = self.path(name);
        fs::remove_file(&path).map_err(|error| FolderError { path, error })
    }

    /// Atomically writes a file that only its owner can read.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write(&self, name: &str, text: impl AsRef<[u8]>) -> Result<(), FolderError> {
        let path = self.path(name);
        let write = || {
            // Give the file to the directory's owner, because the program that reads it may run as
            // a different user.
            let owner = fs::metadata(&self.0)?;
            bounded_files::replace(&self.0, name, text.as_ref(), |file| {
                let _ = fchown(file, Some(owner.uid()), Some(owner.gid()));
            })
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
