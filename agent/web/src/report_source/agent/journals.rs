//! Reads the journal (audit log) of each host, and keeps the summary of the cluster's history up to date.
//!
//! Each poll first fetches a host's newest records. It then fetches at most one chunk of older records, so
//! that catching up on a long history does not delay new records.

use std::sync::Arc;
use std::time::{Duration, Instant};

use palisade_client::routes;
use palisade_journal::JournalLine;
use palisade_journal::history::HistoryChunk;
use palisade_journal::incident::selection::JournalExcerpt;
use palisade_os::sync::lock;
use tokio::time::sleep;

use super::AgentPoller;
use crate::clusters::ClusterData;
use crate::history::HistorySummary;

/// The size of the buffer for the recent records of all hosts, which is enough for more than a thousand.
const MAX_RECENT_RECORD_BYTES: usize = 512 * 1024;
/// The minimum pause between two rebuilds of the history's summary.
const MIN_SUMMARY_PAUSE: Duration = Duration::from_secs(1);
/// The pause between two rebuilds is extended by this multiple of the time that the last rebuild took, which
/// limits the CPU usage.
const SUMMARY_PAUSE_FACTOR: u32 = 20;

impl AgentPoller {
    fn with_cluster<T>(&self, name: &str, action: impl FnOnce(&mut ClusterData) -> T) -> Option<T> {
        lock(&self.app.clusters).by_name.get_mut(name).map(|cluster| action(cluster))
    }

    /// Polls the journal of `peer`, or of the local host if that is `None`. Never returns.
    pub(super) async fn poll_journal(self: Arc<Self>, peer: Option<String>) {
        let peer = peer.as_deref();
        let mut last_poll = None;
        let mut last_record: Option<JournalLine> = None;
        loop {
            self.wait_for_next_poll(peer, last_poll).await;
            last_poll = Some(Instant::now());
            let request = routes::records(last_record.as_ref().map_or(0, |record| record.number));
            let Some(JournalExcerpt { mut entries, .. }) = self.query(peer, request).await else { continue };
            let Some((cluster_name, host)) = self.cluster_and_host_names(peer) else { continue };

            if let Some(outdated_record) = last_record.take_if(|record| is_from_new_journal(&entries, record))
            {
                self.with_cluster(&cluster_name, |cluster| {
                    cluster.records.forget_host(&outdated_record.host);
                    cluster.journal_history.restart_journal(&host);
                });
                continue;
            }
            if let Some(last_record) = &last_record {
                entries.retain(|entry| entry.number > last_record.number);
            }
            self.store_new_records(&cluster_name, &host, &entries);
            last_record = entries.pop().or(last_record);

            let newest_number = last_record.as_ref().map_or(0, |record| record.number);
            let first_missing = self.with_cluster(&cluster_name, |cluster| {
                cluster.journal_history.first_missing_record(&host, newest_number)
            });
            if let Some(first_number) = first_missing.flatten()
                && let Some(HistoryChunk { entries, next_record_number, is_last }) =
                    self.query(peer, routes::history(first_number)).await
            {
                self.with_cluster(&cluster_name, |cluster| {
                    cluster.journal_history.add(&host, &entries, first_number..next_record_number, is_last)
                });
                if !is_last {
                    // Fetch the next chunk in the very next round.
                    last_poll = None;
                }
                self.app.pacer.request_fast_polling();
            }
        }
    }

    fn store_new_records(&self, cluster_name: &str, host: &str, records: &[JournalLine]) {
        let Some((first, last)) = records.first().zip(records.last()) else { return };
        lock(&self.local_state).last_record_at = Some(Instant::now());
        self.app.pacer.request_fast_polling();
        self.with_cluster(cluster_name, |cluster| {
            for record in records {
                cluster.records.add(record, MAX_RECENT_RECORD_BYTES);
            }
            let numbers = first.number..last.number.saturating_add(1);
            cluster.journal_history.add(host, records, numbers, false);
        });
    }

    /// Rebuilds the summary of the history whenever records have been added. Never returns.
    pub(super) async fn summarize_history(self: Arc<Self>) {
        let mut summarized_count = 0;
        loop {
            self.app.pacer.await_next_round().await;
            let Some((cluster_name, host)) = self.cluster_and_host_names(None) else { continue };
            let input = self.with_cluster(&cluster_name, |cluster| {
                let records = &cluster.journal_history.records;
                if records.arrival_count() == summarized_count {
                    return None;
                }
                summarized_count = records.arrival_count();
                let status = cluster.reports.get(&host).map(|report| report.status().clone());
                Some((records.arrived_after(0), status))
            });
            let Some((records, status)) = input.flatten() else { continue };

            let started_at = Instant::now();
            let task =
                tokio::task::spawn_blocking(move || HistorySummary::from_records(&records, status.as_ref()));
            if let Ok(summary) = task.await {
                self.with_cluster(&cluster_name, |cluster| cluster.journal_history.summary = summary);
            }
            sleep(MIN_SUMMARY_PAUSE + started_at.elapsed() * SUMMARY_PAUSE_FACTOR).await;
        }
    }
}

/// Whether a host's response shows that its journal has been replaced, as after a reinstallation.
///
/// The response normally starts with `last_record`, or with a later record if too many have been written
/// since. The journal is a new one if the response is empty, or has a different record under the same number.
fn is_from_new_journal(response: &[JournalLine], last_record: &JournalLine) -> bool {
    response.first().is_none_or(|first| first.number == last_record.number && first != last_record)
}
