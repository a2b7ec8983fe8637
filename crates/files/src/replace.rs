//! Replaces a file atomically, so that a reader or a crash never sees a part of it.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

use tempfile::Builder;

/// Replaces the file `name` in `folder` with one that only its owner can read. `prepare` gets the new file before
/// anything is written to it.
///
/// # Errors
/// Fails if the file cannot be written. The previous file is then unchanged.
pub fn replace(
    folder: &Path,
    name: &str,
    bytes: &[u8],
    prepare: impl FnOnce(&File),
) -> io::Result<()> {
    // A fixed name keeps crashes from filling the folder. A leftover is not reused, because others may have it open.
    let temporary = format!("{name}.new");
    let _ = fs::remove_file(folder.join(&temporary));
    let create = |path: &Path| {
        File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)
    };
    let mut file = Builder::new()
        .prefix(&temporary)
        .rand_bytes(0)
        .make_in(folder, create)?;
    prepare(file.as_file());
    file.as_file_mut().write_all(bytes)?;
    file.as_file().sync_all()?;
    file.persist(folder.join(name))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_replaced_file_is_private_and_nothing_remains_beside_it() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("key");
        fs::write(&path, "old").unwrap();
        fs::write(folder.path().join("key.new"), "interrupted").unwrap();
        replace(folder.path(), "key", b"new", |_| {}).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
