//! Reads the records about one host from the *journal*, which is this host's audit log.
//!
//! `palisade why` uses these records to explain an incident. The selection includes the records that mention
//! the host, and the records about the consequences of its failure. This module only reads files.

use std::collections::VecDeque;
use std::io;
use std::ops::ControlFlow;
use std::path::Path;

use palisade_journal::incident::selection::{HostRecordFilter, JournalExcerpt};

/// The limit for the number of records in one response.
pub(crate) const MAX_RECORDS: usize = 500;

/// Returns the newest `max_entries` records about `host` from the journal in `dir`, or the newest of all
/// records if `host` is `None`. With `before`, only records with a lower number are considered.
pub(crate) fn read_excerpt(
    dir: &Path,
    host: Option<&str>,
    before: Option<u64>,
    max_entries: usize,
) -> io::Result<JournalExcerpt> {
    let Some(host) = host else { return palisade_journal::read_page(dir, before, max_entries) };
    let mut newest = VecDeque::new();
    let mut omitted_count = 0;
    let mut host_filter = HostRecordFilter::new(host);
    palisade_journal::scan(dir, |line| {
        if before.is_some_and(|before| line.number >= before) {
            return ControlFlow::Break(());
        }
        if let Some(line) = host_filter.filter(line) {
            if newest.len() >= max_entries {
                newest.pop_front();
                omitted_count += 1;
            }
            newest.push_back(line);
        }
        ControlFlow::Continue(())
    })?;
    Ok(JournalExcerpt { entries: newest.into(), omitted_count })
}

#[cfg(test)]
mod tests {
    use palisade_core::record::{self, Event, LostHost, NamedIncarnation};
    use serde_json::{Value, json};

    use super::*;
    use crate::journal::{Journal, JournalWriterOptions};
    use crate::testing::{TempDir, run_async};

    fn incarnation(host: &str) -> NamedIncarnation {
        NamedIncarnation { host: host.to_owned(), life: "0123456789abcdef".to_owned() }
    }

    /// Writes the events to a new journal of host `a`, and returns its directory.
    fn write_journal(events: &[Value]) -> TempDir {
        let dir = TempDir::new();
        let (mut journal, _durable) =
            Journal::open(JournalWriterOptions::new(dir.path().to_owned(), "a", [1; 8])).unwrap();
        for event in events {
            journal.try_append(event, None).unwrap();
        }
        run_async(async { journal.close().await.unwrap() });
        dir
    }

    fn kinds(excerpt: &JournalExcerpt) -> Vec<&str> {
        excerpt.entries.iter().filter_map(|entry| entry.event.get("kind")?.as_str()).collect()
    }

    #[test]
    fn the_excerpt_covers_a_host_and_the_aftermath_of_its_failure() {
        let to_json = |event: &Event| serde_json::to_value(event).unwrap();
        let dir = write_journal(&[
            json!({ "kind": "before", "text": "nothing to do with it" }),
            to_json(&Event::View(record::View {
                view: vec![incarnation("a"), incarnation("b")],
                lost: Vec::new(),
            })),
            to_json(&Event::FenceDecided(record::FenceDecided {
                victim: incarnation("b"),
                reason_text: "not heard".into(),
                reason: None,
            })),
            json!({ "kind": "after", "text": "in its aftermath" }),
        ]);
        assert_eq!(
            kinds(&read_excerpt(dir.path(), Some("b"), None, 10).unwrap()),
            ["view", "fence_decided", "after"]
        );
        assert_eq!(kinds(&read_excerpt(dir.path(), Some("q"), None, 10).unwrap()), Vec::<&str>::new());
        let matching_records = kinds(&read_excerpt(dir.path(), Some("view"), None, 10).unwrap()).len();
        assert_eq!(matching_records, 0, "a word in a record must not be mistaken for a host's name");
        assert_eq!(
            kinds(&read_excerpt(dir.path(), Some("a"), None, 10).unwrap()).len(),
            4,
            "every record concerns the host that wrote it"
        );
        let excerpt = read_excerpt(dir.path(), None, None, 2).unwrap();
        assert_eq!((kinds(&excerpt), excerpt.omitted_count), (vec!["fence_decided", "after"], 2));
    }

    #[test]
    fn the_excerpt_about_a_lost_peer_includes_the_local_quorum_loss() {
        let to_json = |event: &Event| serde_json::to_value(event).unwrap();
        let quorum = |quorate| {
            let needed_votes_text = "2 of 2".to_owned();
            to_json(&Event::Quorum(record::Quorum {
                quorate,
                votes: Vec::new(),
                has_witness_vote: false,
                needed_votes_text,
                electorate_size: None,
            }))
        };
        let lost = vec![LostHost { incarnation: incarnation("b"), silent_ms: 1021 }];
        let dir = write_journal(&[
            quorum(true),
            to_json(&Event::View(record::View { view: vec![incarnation("a")], lost })),
            quorum(false),
            json!({ "kind": "started", "text": "nothing to do with it" }),
            to_json(&Event::SelfFenced(record::SelfFenced { reason: "no quorum".into() })),
            to_json(&Event::View(record::View {
                view: vec![incarnation("a"), incarnation("b")],
                lost: Vec::new(),
            })),
            quorum(true),
        ]);
        let excerpt = read_excerpt(dir.path(), Some("b"), None, 10).unwrap();
        assert_eq!(kinds(&excerpt), ["view", "standing", "self_fenced", "view"]);
    }

    #[test]
    fn a_missing_journal_is_an_error() {
        let dir = TempDir::new();
        assert!(read_excerpt(&dir.path().join("none"), None, None, 1).is_err());
    }
}
