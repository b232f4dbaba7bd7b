//! Reads the journals of the hosts: their newest records at once, and their history part by part.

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

/// The newest records of all hosts that are kept: more than a thousand.
const RECORD_BYTES: usize = 512 * 1024;
/// How often the history is digested anew while it grows, at most.
const DIGEST_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after that is so many times as long as the work, so that it takes little of a processor.
const DIGEST_PAUSE: u32 = 20;

impl AgentPoller {
    fn with_cluster<T>(&self, name: &str, work: impl FnOnce(&mut ClusterData) -> T) -> Option<T> {
        lock(&self.app.clusters).by_name.get_mut(name).map(|cluster| work(cluster))
    }

    pub(super) async fn follow_journal(self: Arc<Self>, other: Option<String>) {
        let (mut asked, mut last, other) = (None, None::<JournalLine>, other.as_deref());
        loop {
            self.wait_for_next_poll(other, asked).await;
            asked = Some(Instant::now());
            let request = routes::records(last.as_ref().map_or(0, |last| last.number));
            let Some(JournalExcerpt { mut entries, .. }) = self.query(other, request).await else { continue };
            let Some((name, host)) = self.cluster_and_host_names(other) else { continue };
            // The answer begins with the last known record, unless more have followed it than one answer has.
            if let Some(old) = last.take_if(|last| {
                entries.first().is_none_or(|first| first.number == last.number && first != last)
            }) {
                self.with_cluster(&name, |cluster| {
                    (cluster.records.forget_host(&old.host), cluster.journal_history.restart_journal(&host))
                });
                continue;
            }
            entries.retain(|line| last.as_ref().is_none_or(|last| line.number > last.number));
            if let Some((first, newest)) = entries.first().zip(entries.last()) {
                lock(&self.local_state).last_record_at = Some(Instant::now());
                self.app.pacer.request_fast_polling();
                self.with_cluster(&name, |cluster| {
                    entries.iter().for_each(|line| cluster.records.add(line, RECORD_BYTES));
                    cluster.journal_history.add(
                        &host,
                        &entries,
                        (first.number, newest.number.saturating_add(1)),
                        false,
                    );
                });
            }
            last = entries.pop().or(last);
            // One part in each turn, so that new records do not wait for the old ones.
            let newest = last.as_ref().map_or(0, |last| last.number);
            if let Some(from) = self
                .with_cluster(&name, |cluster| cluster.journal_history.first_missing_record(&host, newest))
                .flatten()
                && let Some(HistoryChunk { entries, next_record_number: next, is_last }) =
                    self.query(other, routes::history(from)).await
            {
                self.with_cluster(&name, |cluster| {
                    cluster.journal_history.add(&host, &entries, (from, next), is_last)
                });
                asked = asked.filter(|_| is_last);
                self.app.pacer.request_fast_polling();
            }
        }
    }

    pub(super) async fn summarize_history(self: Arc<Self>) {
        let mut digested = 0;
        loop {
            self.app.pacer.await_next_round().await;
            let Some((name, host)) = self.cluster_and_host_names(None) else { continue };
            let news =
                self.with_cluster(&name, |ClusterData { journal_history: history, reports, .. }| {
                    let is_new =
                        std::mem::replace(&mut digested, history.records.arrival_count()) != digested;
                    is_new.then(|| {
                        (
                            history.records.arrived_after(0),
                            reports.get(&host).map(|report| report.status().clone()),
                        )
                    })
                });
            let Some((records, status)) = news.flatten() else { continue };
            let began = Instant::now();
            if let Ok(digest) =
                tokio::task::spawn_blocking(move || HistorySummary::from_records(&records, status.as_ref()))
                    .await
            {
                self.with_cluster(&name, |cluster| cluster.journal_history.summary = digest);
            }
            sleep(DIGEST_INTERVAL + began.elapsed() * DIGEST_PAUSE).await;
        }
    }
}
