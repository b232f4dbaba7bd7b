//! Keeps this host from starting a workload whose files another host has just restored.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use palisade_client::notes::NoteHead;
use palisade_client::restore::{start_obstacle, workload_awaiting_start};
use tokio::sync::{mpsc, watch};

use super::routes::{ApiState, read_status};
use crate::workload::ExecutorMessage;

/// While such a workload waits, its host may be drained or lost.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Ends with the agent.
pub(crate) async fn follow_restores(
    shared: Arc<ApiState>,
    mut notes: watch::Receiver<Vec<NoteHead>>,
    executor: mpsc::WeakSender<ExecutorMessage>,
) {
    let mut sent = BTreeMap::new();
    while notes
        .wait_for(|heads| {
            !sent.is_empty() || heads.iter().any(|head| workload_awaiting_start(head).is_some())
        })
        .await
        .is_ok()
    {
        // A busy run loop is asked again in the next round.
        if let Ok(status) = read_status(&shared).await {
            let waiting = status.notes.iter().filter_map(workload_awaiting_start);
            let obstacles: BTreeMap<_, _> =
                waiting.filter_map(|name| Some((name.to_owned(), start_obstacle(&status, name)?))).collect();
            let send = |executor: mpsc::Sender<ExecutorMessage>| {
                executor.try_send(ExecutorMessage::RestoredElsewhere(obstacles.clone())).is_ok()
            };
            if obstacles != sent && executor.upgrade().is_some_and(send) {
                sent = obstacles;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
