//! Reads files and folders, with errors that include the path.
//!
//! Only a missing file or folder counts as empty. Any other failure, such as a bad disk or a denied
//! permission, is an error, so that callers do not mistake "unknown" for "nothing there".

use std::fmt;
use std::fs::{self, DirEntry};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// An I/O error, with the path that could not be read.
#[derive(Debug)]
pub struct ReadError {
    /// The file or the folder.
    pub path: PathBuf,
    /// The underlying error.
    pub error: io::Error,
}

impl ReadError {
    pub(crate) fn with_path(path: &Path) -> impl Fn(io::Error) -> Self {
        move |error| Self { path: path.to_owned(), error }
    }

    /// For `or_else`: treats a denied permission as an empty result. The caller should explain why that is
    /// safe.
    ///
    /// # Errors
    /// Any other failure.
    pub fn default_if_denied<T: Default>(self) -> Result<T, Self> {
        self.default_if(ErrorKind::PermissionDenied)
    }

    /// For `or_else`: treats a file that was found in place of a folder as an empty result.
    ///
    /// # Errors
    /// Any other failure.
    pub fn default_if_not_folder<T: Default>(self) -> Result<T, Self> {
        self.default_if(ErrorKind::NotADirectory)
    }

    fn default_if_missing<T: Default>(self) -> Result<T, Self> {
        self.default_if(ErrorKind::NotFound)
    }

    fn default_if<T: Default>(self, kind: ErrorKind) -> Result<T, Self> {
        if self.error.kind() == kind { Ok(T::default()) } else { Err(self) }
    }
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.path.display(), self.error)
    }
}

impl std::error::Error for ReadError {}

impl From<ReadError> for String {
    fn from(error: ReadError) -> Self {
        error.to_string()
    }
}

impl From<ReadError> for io::Error {
    fn from(error: ReadError) -> Self {
        Self::new(error.error.kind(), error)
    }
}

/// Lists the paths in a folder, sorted by name. A missing folder counts as empty.
///
/// # Errors
/// The folder cannot be read to its end, or is a file.
pub fn list(folder: &Path) -> Result<Vec<PathBuf>, ReadError> {
    let paths: Result<Vec<PathBuf>, ReadError> = entries(folder).map(|entry| Ok(entry?.path())).collect();
    let mut paths = paths.or_else(ReadError::default_if_missing)?;
    paths.sort();
    Ok(paths)
}

/// Like [`list`], but returns only the file names. Invalid UTF-8 is replaced.
///
/// # Errors
/// As for [`list`].
pub fn list_names(folder: &Path) -> Result<Vec<String>, ReadError> {
    let name = |path: &PathBuf| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    Ok(list(folder)?.iter().map(name).collect())
}

/// Iterates over a folder that must exist, or that may be very large. If the folder cannot be opened, that
/// error is the only item.
#[expect(clippy::disallowed_methods, reason = "this is the one place")]
pub fn entries(folder: &Path) -> impl Iterator<Item = Result<DirEntry, ReadError>> + use<> {
    let (opened, open_error) = match fs::read_dir(folder) {
        Ok(opened) => (Some(opened), None),
        Err(error) => (None, Some(Err(error))),
    };
    let folder = folder.to_owned();
    open_error
        .into_iter()
        .chain(opened.into_iter().flatten())
        .map(move |entry| entry.map_err(ReadError::with_path(&folder)))
}

/// Reads a file, or returns `None` if it is missing.
///
/// # Errors
/// Any other failure.
pub fn read_if_exists(path: &Path) -> Result<Option<Vec<u8>>, ReadError> {
    fs::read(path).map(Some).map_err(ReadError::with_path(path)).or_else(ReadError::default_if_missing)
}

/// The text of a file, which is empty if the file is missing. Bytes that are not UTF-8 are replaced.
///
/// # Errors
/// Any other failure.
pub fn read_text_or_empty(path: &Path) -> Result<String, ReadError> {
    Ok(String::from_utf8_lossy(&read_if_exists(path)?.unwrap_or_default()).into_owned())
}

/// Returns the target of a symbolic link, or `None` if `path` is missing or is not a link.
///
/// # Errors
/// Any other failure.
pub fn link_target(path: &Path) -> Result<Option<PathBuf>, ReadError> {
    let target = fs::read_link(path).map(Some).map_err(ReadError::with_path(path));
    target.or_else(ReadError::default_if_missing).or_else(|error| error.default_if(ErrorKind::InvalidInput))
}

/// Whether there is something at a path. Links are followed.
///
/// # Errors
/// The path cannot be inspected, so the answer is unknown.
pub fn exists(path: &Path) -> Result<bool, ReadError> {
    path.try_exists().map_err(ReadError::with_path(path))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_a_missing_path_counts_as_empty() {
        let folder = tempfile::tempdir().unwrap();
        let [file, link, missing] = ["file", "loop", "missing"].map(|name| folder.path().join(name));
        // A link to itself makes reading fail even for root.
        symlink(&link, &link).unwrap();
        fs::write(&file, b"caf\xe9").unwrap();
        assert_eq!(list(folder.path()).unwrap(), [file.clone(), link.clone()]);
        assert_eq!(list_names(folder.path()).unwrap(), ["file", "loop"]);
        assert_eq!(read_text_or_empty(&file).unwrap(), "caf\u{fffd}");
        assert_eq!(link_target(&link).unwrap(), Some(link.clone()));
        assert_eq!(link_target(&file).unwrap(), None);

        assert!(list(&missing).unwrap().is_empty());
        assert_eq!(read_if_exists(&missing).unwrap(), None);
        assert_eq!(link_target(&missing).unwrap(), None);
        assert!(!exists(&missing).unwrap());
        assert!(entries(&missing).next().unwrap().is_err());

        assert!(list(&link).unwrap_err().to_string().starts_with(&format!("{}: ", link.display())));
        assert!(read_if_exists(&link).is_err() && exists(&link).is_err());
        assert!(link_target(&link.join("below")).is_err());
        assert!(list(&link).or_else(ReadError::default_if_denied).is_err());
        assert!(
            list(&file).is_err() && list(&file).or_else(ReadError::default_if_not_folder).unwrap().is_empty()
        );
    }
}
