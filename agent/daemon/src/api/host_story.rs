//! The story of a host as the journal of this host tells it. Reads files only: it works with and without a running agent.

use std::collections::VecDeque;
use std::io;
use std::ops::ControlFlow;
use std::path::Path;

use palisade_journal::incident::selection::{HostRecordFilter, JournalExcerpt};

/// The most records of one story; the newest are kept.
pub(crate) const MAX_STORY_RECORDS: usize = 500;

/// Reads the journal in `dir`: all of it or the story of `host`, up to the record `before`.
pub(crate) fn read_story(
    dir: &Path,
    host: Option<&str>,
    before: Option<u64>,
    entries_max: usize,
) -> io::Result<JournalExcerpt> {
    let Some(host) = host else { return palisade_journal::read_page(dir, before, entries_max) };
    let mut newest = VecDeque::new();
    let mut left_out = 0;
    let mut chooser = HostRecordFilter::new(host);
    palisade_journal::scan(dir, |line| {
        if before.is_some_and(|before| line.number >= before) {
            return ControlFlow::Break(());
        }
        if let Some(line) = chooser.filter(line) {
            if newest.len() >= entries_max {
                newest.pop_front();
                left_out += 1;
            }
            newest.push_back(line);
        }
        ControlFlow::Continue(())
    })?;
    Ok(JournalExcerpt { entries: newest.into(), omitted_count: left_out })
}

#[cfg(test)]
mod tests {
    use palisade_core::record::{self, Event, LostHost, NamedIncarnation};
    use serde_json::{Value, json};

    use super::*;
    use crate::journal::{Journal, JournalWriterOptions};
    use crate::testing::{TempDir, run_async};

    fn who(host: &str) -> NamedIncarnation {
        NamedIncarnation { host: host.to_owned(), life: "0123456789abcdef".to_owned() }
    }

    /// A real journal with these events.
    fn journal(events: &[Value]) -> TempDir {
        let dir = TempDir::new();
        let (mut journal, _durable) =
            Journal::open(JournalWriterOptions::new(dir.path().to_owned(), "a", [1; 8])).unwrap();
        for event in events {
            journal.try_append(event, None).unwrap();
        }
        run_async(async { journal.close().await.unwrap() });
        dir
    }

    fn kinds(story: &JournalExcerpt) -> Vec<&str> {
        story.entries.iter().filter_map(|entry| entry.event.get("kind")?.as_str()).collect()
    }

    #[test]
    fn the_story_of_a_host_is_what_names_it_and_what_followed_from_its_end() {
        let event = |event: &Event| serde_json::to_value(event).unwrap();
        let dir = journal(&[
            json!({ "kind": "before", "text": "nothing to do with it" }),
            event(&Event::View(record::View { view: vec![who("a"), who("b")], lost: Vec::new() })),
            event(&Event::FenceDecided(record::FenceDecided {
                victim: who("b"),
                reason_text: "not heard".into(),
                reason: None,
            })),
            json!({ "kind": "after", "text": "in its aftermath" }),
        ]);
        assert_eq!(
            kinds(&read_story(dir.path(), Some("b"), None, 10).unwrap()),
            ["view", "fence_decided", "after"]
        );
        assert_eq!(kinds(&read_story(dir.path(), Some("q"), None, 10).unwrap()), Vec::<&str>::new());
        let view = kinds(&read_story(dir.path(), Some("view"), None, 10).unwrap()).len();
        assert_eq!(view, 0, "a host's name may be a word of the records");
        assert_eq!(
            kinds(&read_story(dir.path(), Some("a"), None, 10).unwrap()).len(),
            4,
            "the writer's own story is all"
        );
        let story = read_story(dir.path(), None, None, 2).unwrap();
        assert_eq!((kinds(&story), story.omitted_count), (vec!["fence_decided", "after"], 2));
    }

    #[test]
    fn the_story_of_a_split_tells_what_became_of_the_teller() {
        let event = |event: &Event| serde_json::to_value(event).unwrap();
        let quorum = |quorate| {
            let needed = "2 of 2".to_owned();
            event(&Event::Quorum(record::Quorum {
                quorate,
                votes: Vec::new(),
                has_witness_vote: false,
                needed_votes_text: needed,
                electorate_size: None,
            }))
        };
        let lost = vec![LostHost { incarnation: who("b"), silent_ms: 1021 }];
        let dir = journal(&[
            quorum(true),
            event(&Event::View(record::View { view: vec![who("a")], lost })),
            quorum(false),
            json!({ "kind": "started", "text": "nothing to do with it" }),
            event(&Event::SelfFenced(record::SelfFenced { reason: "no quorum".into() })),
            event(&Event::View(record::View { view: vec![who("a"), who("b")], lost: Vec::new() })),
            quorum(true),
        ]);
        let story = read_story(dir.path(), Some("b"), None, 10).unwrap();
        assert_eq!(kinds(&story), ["view", "standing", "self_fenced", "view"]);
    }

    #[test]
    fn a_missing_journal_is_an_error() {
        let dir = TempDir::new();
        assert!(read_story(&dir.path().join("none"), None, None, 1).is_err());
    }
}
