//! Builds the one-line title of a cluster's verdict from its worst problem.

use palisade_core::record::AlarmCode;

use super::{ClusterCondition, Problem, ProblemTopic};
use crate::wording::join_with_and;

/// The separators that end the first clause of a problem's description.
const CLAUSE_ENDS: [&str; 5] = [": ", ". ", ", because ", ", so ", ", and "];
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
    // The first clause of this alarm is too long for a title.
    if let ProblemTopic::Alarm(AlarmCode::LinkFlaps, subject) = &problem.topic
        && let Some(other) = &subject.host
    {
        return format!("the link to {other} is unstable");
    }
    let clause = first_clause(&problem.description);
    let mentions_reporter = clause.split(' ').any(|word| problem.reported_by.iter().any(|name| name == word));
    match problem.reported_by.as_slice() {
        [other] if other != host && !mentions_reporter => format!("{clause} ({other})"),
        _ => clause,
    }
}

/// Returns the first clause of `description` without its bracketed details, shortened to whole words if it is
/// too long.
fn first_clause(description: &str) -> String {
    let text = without_brackets(description);
    let end = CLAUSE_ENDS.iter().filter_map(|end| text.find(end)).min().unwrap_or(text.len());
    let clause = text.get(..end).unwrap_or(&text);
    if clause.chars().count() <= SUMMARY_CHARS_MAX {
        return clause.to_owned();
    }
    let start: String = clause.chars().take(SUMMARY_CHARS_MAX).collect();
    format!("{}…", start.rsplit_once(' ').map_or(start.as_str(), |(words, _)| words))
}

fn without_brackets(text: &str) -> String {
    let mut result = String::new();
    let mut depth = 0_usize;
    for character in text.chars() {
        match character {
            '(' => {
                result.truncate(result.trim_end().len());
                depth += 1;
            }
            ')' if depth > 0 => depth -= 1,
            _ if depth == 0 => result.push(character),
            _ => {}
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_clause_is_not_cut_at_a_bracket_or_inside_a_word() {
        let drive = "the drive megaraid,1 (serial number: X (old)) has failed. Its RAID is degraded";
        assert_eq!(first_clause(drive), "the drive megaraid,1 has failed");
        assert_eq!(first_clause(&"seventeen ".repeat(9)), format!("{}…", ["seventeen"; 6].join(" ")));
    }
}
