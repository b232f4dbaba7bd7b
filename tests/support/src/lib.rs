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

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

pub use status::status;

/// A directory of one test, gone with it.
pub struct TempDir(PathBuf);

impl TempDir {
    pub fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        loop {
            let next = NEXT.fetch_add(1, Ordering::Relaxed);
            let path = std::env::temp_dir().join(format!("palisade-test-{}-{next}", std::process::id()));
            match std::fs::create_dir(&path) {
                // Left behind by a test that was killed, whose process had the same id.
                Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {}
                made => {
                    made.expect("cannot make a directory for the test");
                    return Self(path);
                }
            }
        }
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        // A leftover in the temporary directory is no reason to fail a test.
        drop(std::fs::remove_dir_all(&self.0));
    }
}

/// Runs one test's future, and gives up after a minute.
pub fn run<T>(future: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build().expect("cannot make a runtime");
    runtime.block_on(async {
        let limit = std::time::Duration::from_secs(60);
        tokio::time::timeout(limit, future).await.expect("the test hangs")
    })
}
