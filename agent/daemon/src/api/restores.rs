//! Keeps this host from starting a workload whose files have just been restored from a backup on another
//! host.
//!
//! The first start after a restore has to happen on the host that has the restored files. A restore is
//! announced in a *note*, a small document that every member stores. This task watches the notes, and tells
//! the workload executor which workloads it must not start.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use palisade_client::notes::NoteHead;
use palisade_client::restore::{start_obstacle, workload_awaiting_start};
use tokio::sync::{mpsc, watch};

use super::state::{ApiState, read_status};
use crate::workload::ExecutorMessage;

/// The interval for polling the status while a restored workload has not started yet. The host with the
/// restored files may be drained or fail in that time, which changes whether this host may start the
/// workload.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Keeps the executor informed of the workloads that were restored on another host. Runs until the agent
/// exits.
pub(crate) async fn watch_restores(
    state: Arc<ApiState>,
    mut notes: watch::Receiver<Vec<NoteHead>>,
    executor: mpsc::WeakSender<ExecutorMessage>,
) {
    // The reason why each workload must not start, as it was last sent to the executor.
    let mut sent_block_reasons = BTreeMap::new();
    loop {
        let needs_polling = |heads: &Vec<NoteHead>| {
            !sent_block_reasons.is_empty() || heads.iter().any(|head| workload_awaiting_start(head).is_some())
        };
        if notes.wait_for(needs_polling).await.is_err() {
            return;
        }
        // If the agent is too busy to answer, the next round tries again.
        if let Ok(status) = read_status(&state).await {
            let block_reasons: BTreeMap<_, _> = status
                .notes
                .iter()
                .filter_map(workload_awaiting_start)
                .filter_map(|name| Some((name.to_owned(), start_obstacle(&status, name)?)))
                .collect();
            if block_reasons != sent_block_reasons
                && let Some(executor) = executor.upgrade()
                && executor.try_send(ExecutorMessage::RestoredElsewhere(block_reasons.clone())).is_ok()
            {
                sent_block_reasons = block_reasons;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
