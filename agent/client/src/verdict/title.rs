//! Builds the one-line title of a cluster's verdict from its worst problem.

use palisade_core::record::AlarmCode;

use super::{ClusterCondition, Problem, ProblemTopic};
use crate::wording::join_with_and;

/// The separators that end the first clause of a problem's description.
const CLAUSE_ENDS: [&str; 6] = [": ", ". ", ", because ", ", so ", ", and ", " ("];
/// The maximum length of a problem's summary, so that the title fits on one line.
const SUMMARY_CHARS_MAX: usize = 64;

/// Returns the title for `problems`, which must be sorted worst first. `host` is the host whose verdict this
/// is.
pub(super) fn from_problems(problems: &[Problem], host: &str) -> String {
    let Some(worst) = problems.first() else { return "All is well".to_owned() };
    if worst.planned {
        return "Planned work".to_owned();
    }
    if worst.code == Some(AlarmCode::SplitBrain) {
        return "SPLIT BRAIN".to_owned();
    }
    match worst.condition {
        ClusterCondition::Down => {
            let mut down: Vec<&str> = Vec::new();
            for name in problems.iter().flat_map(Problem::workloads_down) {
                if !down.contains(&name.as_str()) {
                    down.push(name);
                }
            }
            format!("DOWN: {}", down.join(", "))
        }
        ClusterCondition::Alarm | ClusterCondition::Well => {
            let suffix = match problems.iter().skip(1).filter(|problem| !problem.planned).count() {
                0 => String::new(),
                count => format!(", and {count} more"),
            };
            format!("Alarm: {}{suffix}", summarize(worst, host))
        }
    }
}

fn summarize(problem: &Problem, host: &str) -> String {
    if let Some(headline) = &problem.headline {
        return headline.clone();
    }
    let reporters = join_with_and(&problem.reported_by);
    if let ProblemTopic::FailingProbe(name) = &problem.topic {
        return format!("probe {name} is not healthy on {reporters}");
    }
    // This alarm has a parenthesis in the middle of its first clause, so the general rule would cut it too
    // early.
    if let ProblemTopic::Alarm(AlarmCode::LinkFlaps, subject) = &problem.topic
        && let Some(other) = &subject.host
    {
        return format!("the link to {other} is unstable");
    }
    let description = &problem.description;
    let end = CLAUSE_ENDS.iter().filter_map(|end| description.find(end)).min().unwrap_or(description.len());
    let clause = description.get(..end).unwrap_or(description);
    let ellipsis = if clause.chars().count() > SUMMARY_CHARS_MAX { "…" } else { "" };
    let clause: String = clause.chars().take(SUMMARY_CHARS_MAX).chain(ellipsis.chars()).collect();
    let mentions_reporter = clause.split(' ').any(|word| problem.reported_by.iter().any(|name| name == word));
    match problem.reported_by.as_slice() {
        [other] if other != host && !mentions_reporter => format!("{clause} ({other})"),
        _ => clause,
    }
}
