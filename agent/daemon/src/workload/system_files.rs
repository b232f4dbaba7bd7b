//! Work with files on the host's system disk, such as units and the agent's own state. The disk may hang, so the work runs on another
//! thread, and only one such thread exists at a time (SAFE-12).

use std::time::Duration;

use tokio::sync::{Mutex, oneshot};
use tokio::task::JoinHandle;

/// A small file is written and synchronised within this time, even on a busy disk.
const TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct SystemDiskWorker {
    last_work: Mutex<Option<JoinHandle<()>>>,
}

impl SystemDiskWorker {
    /// Waits for earlier work to end, and then does this work.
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
            Ok(Err(_)) | Err(_) => Err("the system disk does not answer".to_owned()),
        }
    }
}
