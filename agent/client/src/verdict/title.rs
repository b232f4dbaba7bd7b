//! The headline of a verdict. It names the worst cause.

use palisade_core::record::AlarmCode;

use super::{ClusterCondition, Problem, ProblemTopic};
use crate::wording::join_with_and;

/// The first clause of a sentence ends before one of these.
const CLAUSE_ENDS: [&str; 6] = [": ", ". ", ", because ", ", so ", ", and ", " ("];
/// The most characters of a cause, so that the headline fits on a line.
const CAUSE_MAX: usize = 64;

/// `problems` has the worst first. `host` is the host that gives the verdict.
pub(super) fn from_problems(problems: &[Problem], host: &str) -> String {
    let Some(worst) = problems.first() else { return "All is well".to_owned() };
    match worst.condition {
        _ if worst.planned => "Planned work".to_owned(),
        _ if worst.code == Some(AlarmCode::SplitBrain) => "SPLIT BRAIN".to_owned(),
        ClusterCondition::Down => {
            let mut down: Vec<&str> = Vec::new();
            for name in problems.iter().flat_map(Problem::workloads_down) {
                down.extend((!down.contains(&name.as_str())).then_some(name.as_str()));
            }
            format!("DOWN: {}", down.join(", "))
        }
        ClusterCondition::Alarm | ClusterCondition::Well => {
            let more = match problems.iter().skip(1).filter(|problem| !problem.planned).count() {
                0 => String::new(),
                more => format!(", and {more} more"),
            };
            format!("Alarm: {}{more}", cause(worst, host))
        }
    }
}

fn cause(problem: &Problem, host: &str) -> String {
    if let Some(headline) = &problem.headline {
        return headline.clone();
    }
    let reporters = join_with_and(&problem.reported_by);
    if let ProblemTopic::FailingProbe(name) = &problem.topic {
        return format!("probe {name} is not healthy on {reporters}");
    }
    // Its sentence has a parenthesis in the middle of its first clause.
    if let ProblemTopic::Alarm(AlarmCode::LinkFlaps, about) = &problem.topic
        && let Some(other) = &about.host
    {
        return format!("the link to {other} is unstable");
    }
    let what = &problem.description;
    let end = CLAUSE_ENDS.iter().filter_map(|end| what.find(end)).min().unwrap_or(what.len());
    let clause = what.get(..end).unwrap_or(what);
    let cut = if clause.chars().count() > CAUSE_MAX { "…" } else { "" };
    let clause: String = clause.chars().take(CAUSE_MAX).chain(cut.chars()).collect();
    let names_host = clause.split(' ').any(|word| problem.reported_by.iter().any(|name| name == word));
    match problem.reported_by.as_slice() {
        [other] if other != host && !names_host => format!("{clause} ({other})"),
        _ => clause,
    }
}
