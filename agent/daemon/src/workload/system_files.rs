//! Runs file I/O on the host's system disk, such as reading unit files or writing the agent's own state.
//!
//! The disk may hang, so the I/O runs on a blocking thread with a timeout. Only one job runs at a time, so
//! that a hung disk cannot use up all threads (SAFE-12).

use std::time::Duration;

use tokio::sync::{Mutex, oneshot};
use tokio::task::JoinHandle;

/// Enough time to write and sync a small file, even on a busy disk.
const TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct SystemDiskWorker {
    last_work: Mutex<Option<JoinHandle<()>>>,
}

impl SystemDiskWorker {
    /// Waits for the previous job to finish, and then runs `work`. The timeout covers both.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let result = async {
            let mut last_work = self.last_work.lock().await;
            if let Some(earlier) = last_work.as_mut() {
                drop(earlier.await);
            }
            let (sender, receiver) = oneshot::channel();
            *last_work = Some(tokio::task::spawn_blocking(move || drop(sender.send(work()))));
            receiver.await
        };
        match tokio::time::timeout(TIMEOUT, result).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) | Err(_) => Err("the system disk is not responding".to_owned()),
        }
    }
}
