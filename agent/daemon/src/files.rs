//! Adds the path of a file to I/O errors.

use std::io;
use std::path::Path;

/// Returns a function that puts `path` in front of an error's message, and keeps its kind.
pub(crate) fn with_path(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
