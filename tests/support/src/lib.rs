//! Fixtures that the unit tests of several crates share. No program links this crate.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "only tests use it"
)]
#![allow(clippy::new_without_default, reason = "each makes something outside")]

pub mod broker;
pub mod keys;
mod status;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

pub use status::sample_status;

/// Wraps `std::fs::remove_file`. Clippy forbids this function and the next three in the product's crates,
/// including their tests.
pub fn remove_file(path: impl AsRef<Path>) -> std::io::Result<()> {
    std::fs::remove_file(path)
}

pub fn read_dir(path: impl AsRef<Path>) -> std::io::Result<std::fs::ReadDir> {
    std::fs::read_dir(path)
}

pub fn remove_dir_all(path: impl AsRef<Path>) -> std::io::Result<()> {
    std::fs::remove_dir_all(path)
}

pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> std::io::Result<()> {
    std::fs::rename(from, to)
}

/// A temporary directory that is deleted when dropped. The name's prefix makes Palisade treat it as one of
/// its own private directories.
pub struct TempDir(tempfile::TempDir);

impl TempDir {
    pub fn new() -> Self {
        let dir = tempfile::Builder::new()
            .prefix(".palisade-test-")
            .permissions(Permissions::from_mode(0o755))
            .tempdir();
        Self(dir.expect("cannot make a directory for the test"))
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

/// Runs a test's future to completion, and panics after five minutes.
pub fn run_async<T>(future: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build().expect("cannot make a runtime");
    runtime.block_on(async {
        let limit = std::time::Duration::from_secs(300);
        tokio::time::timeout(limit, future).await.expect("the test hangs")
    })
}
