//! Reads a configuration from disk, either from one file or from all files in a folder.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use super::File;
use crate::{MAX_FILE_BYTES, decode};

/// The maximum depth of nested folders. Without a limit, a symlink to a parent folder would cause
/// endless recursion.
const MAX_DEPTH: usize = 8;

/// Reads the file at `path`, or all YAML and JSON files below that folder, sorted by name. Hidden
/// files and folders are skipped, such as the second copy that Kubernetes mounts.
///
/// # Errors
///
/// Returns the path that cannot be read, and the reason.
pub fn read(path: &Path) -> Result<Vec<File>, (PathBuf, String)> {
    let mut paths = Vec::new();
    let mut left = MAX_FILE_BYTES;
    list(path, 0, &mut paths).map_err(|error| (path.to_owned(), error.to_string()))?;
    if paths.is_empty() {
        return Err((
            path.to_owned(),
            "the folder has no .yaml, .yml or .json file".to_owned(),
        ));
    }
    paths.sort();
    let files = paths.into_iter().map(|file| {
        let bytes = bounded_files::read_argument(&file, left as u64).map_err(|error| {
            if error.kind() == io::ErrorKind::FileTooLarge {
                let why = "the configuration is larger than the limit of 4 MiB";
                (path.to_owned(), why.to_owned())
            } else {
                (file.clone(), error.to_string())
            }
        })?;
        left = left.saturating_sub(bytes.len());
        Ok(File::new(
            file.to_string_lossy(),
            decode(&bytes).map_err(|why| (file.clone(), why))?,
        ))
    });
    files.collect()
}

fn list(path: &Path, depth: usize, found: &mut Vec<PathBuf>) -> io::Result<()> {
    if !path.is_dir() {
        let is_config = path.extension().is_some_and(|end| {
            ["yaml", "yml", "json"]
                .iter()
                .any(|known| end.eq_ignore_ascii_case(known))
        });
        found.extend((depth == 0 || is_config).then(|| path.to_owned()));
        return Ok(());
    }
    if depth > MAX_DEPTH {
        return Err(io::Error::other(format!(
            "{} is more than {MAX_DEPTH} folders deep",
            path.display()
        )));
    }
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if !entry.file_name().to_string_lossy().starts_with('.') {
            list(&entry.path(), depth + 1, found)?;
        }
    }
    Ok(())
}
