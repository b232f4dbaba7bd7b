//! Checks the summaries for journals that agents of the first release wrote in the lab.
//!
//! The journals are in `golden/INCIDENT/HOST/`, and are never edited. The expected summaries are in
//! `golden/INCIDENT/why`, and change only if they were wrong or hard to read.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use super::*;

/// Returns the summary for each host, based on all journals of the incident.
fn summaries(incident: &Path) -> String {
    let mut journals: Vec<PathBuf> =
        palisade_testing::read_dir(incident).unwrap().map(|entry| entry.unwrap().path()).collect();
    journals.retain(|path| path.is_dir());
    journals.sort();
    let entries = |dir: &PathBuf| {
        let mut entries = Vec::new();
        crate::scan(dir, |line| {
            entries.push(line);
            ControlFlow::Continue(())
        })
        .unwrap();
        entries
    };
    let records = merge_journals(journals.iter().map(entries).collect());
    let names = ClusterNames::default();
    let line = |host: String| format!("{}\n", report_for_host(&records, &host, &names).summary);
    mentioned_hosts(&records).into_iter().map(line).collect()
}

#[test]
fn journals_of_the_first_release_keep_their_summaries() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/incident/golden");
    for incident in palisade_testing::read_dir(golden).unwrap().map(|entry| entry.unwrap().path()) {
        let actual = summaries(&incident);
        let expected_path = incident.join("why");
        if std::env::var_os("PALISADE_WRITE_EXAMPLES").is_some() {
            std::fs::write(&expected_path, &actual).unwrap();
        }
        let expected = std::fs::read_to_string(&expected_path).unwrap();
        assert_eq!(expected, actual, "{}", incident.display());
    }
}
