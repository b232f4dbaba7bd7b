//! Errors of the agent's stored files, which name the file.

use std::io;
use std::path::Path;

/// Names a file in an error that has none.
pub(crate) fn with_path(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
