//! The answers of `why` for journals that agents of the first release wrote in the lab, in `golden/INCIDENT/HOST/`. The journals are never
//! edited. The answers are in `golden/INCIDENT/why`, and change only where they were wrong or hard to read.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use super::*;

/// The first line about each host, as all journals of the incident together tell it.
fn told(incident: &Path) -> String {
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
    let moments = merge_journals(journals.iter().map(entries).collect());
    let names = ClusterNames::default();
    let line = |host: String| format!("{}\n", report_for_host(&moments, &host, &names).headline);
    mentioned_hosts(&moments).into_iter().map(line).collect()
}

#[test]
fn journals_of_the_first_release_are_told_as_ever() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/incident/golden");
    for incident in palisade_testing::read_dir(golden).unwrap().map(|entry| entry.unwrap().path()) {
        let (now, why) = (told(&incident), incident.join("why"));
        if std::env::var_os("PALISADE_WRITE_EXAMPLES").is_some() {
            std::fs::write(&why, &now).unwrap();
        }
        let before = std::fs::read_to_string(&why).unwrap();
        assert_eq!(before, now, "{}", incident.display());
    }
}
