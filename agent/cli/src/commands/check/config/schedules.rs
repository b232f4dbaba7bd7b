//! Describes everything that the configuration schedules: backups, notifications, failbacks, drills and
//! reminders.
//!
//! The descriptions are in plain words, so that the operator can confirm that each schedule is the intended
//! one.

use palisade_client::join_with_and;
use palisade_config::{
    Backup, BackupTool, Cluster, DrillKind, DrillSettings, NotifyChannel, NotifyTransport, Schedule,
    SecretAgeReminders, TimeWindow, Workload, format_interval,
};
use palisade_proto::Duration;

/// Returns a section with one line for each schedule, or an empty string if there are no schedules.
pub(super) fn describe(cluster: &Cluster) -> String {
    let mut lines: Vec<String> = cluster.backup_tables().map(describe_backup).collect();
    lines.extend(crate::backups::describe_covered_guests(cluster));
    lines.extend(cluster.notify_channels.iter().map(describe_channel));
    lines.extend(cluster.workloads.iter().filter_map(describe_failback));
    lines.extend(describe_drills(&cluster.drills));
    lines.extend(describe_reminders(&cluster.reminders));
    if lines.is_empty() {
        return String::new();
    }
    format!("SCHEDULES (times of day are in each host's time zone)\n  {}\n\n", lines.join("\n  "))
}

fn describe_backup(backup: &Backup) -> String {
    let mut clauses = vec![format!("runs {}", backup.schedule)];
    match &backup.tool {
        BackupTool::PgBackRest { full_every, .. } | BackupTool::VirtNbdBackup { full_every, .. } => {
            clauses.push(format!("full backup {}", Schedule::Every(*full_every)));
        }
        BackupTool::Restic { .. } | BackupTool::ResticGuest { .. } | BackupTool::Command(_) => {}
    }
    match &backup.restore_test {
        Some(test) => clauses.push(format!("restore test {}", test.schedule)),
        None => clauses.push("no restore test".to_owned()),
    }
    if let Some(scrub) = &backup.scrub {
        clauses.push(format!("live data checked {}", scrub.schedule));
    }
    clauses.push(describe_retention(backup));
    format!("backup `{}`: {}", backup.name, clauses.join("; "))
}

fn describe_retention(backup: &Backup) -> String {
    let Some(retention) = &backup.retention else { return "keeps all backups".to_owned() };
    let rules: Vec<String> = retention
        .counts
        .iter()
        .filter(|(_, count)| *count > 0)
        .map(|(rule, count)| match *rule {
            "last" => format!("the last {count}"),
            period => format!("{count} {period}"),
        })
        .collect();
    format!("keeps {}", join_with_and(&rules))
}

fn describe_channel(channel: &NotifyChannel) -> String {
    if let (NotifyTransport::HealthPing(_), Some(interval)) = (&channel.transport, channel.repeat_interval) {
        return format!("channel `{}`: pings {} while all is well", channel.name, Schedule::Every(interval));
    }
    let frequency = match channel.repeat_interval {
        Some(interval) => format!("{} until it is acknowledged or resolved", Schedule::Every(interval)),
        None => "once".to_owned(),
    };
    format!("channel `{}`: sends an incident {}", channel.name, frequency)
}

fn describe_failback(workload: &Workload) -> Option<String> {
    let failback = workload.failback.as_ref()?;
    let name = &workload.name;
    Some(format!(
        "workload `{name}`: fails back after {}, from {}",
        format_duration_in_words(failback.delay),
        failback.time_window
    ))
}

fn describe_drills(drills: &DrillSettings) -> Option<String> {
    let hours = &drills.hours;
    let Some(schedule) = &drills.schedule else {
        if *hours == TimeWindow::default() {
            return None;
        }
        return Some(format!("drills: manual only, from {hours}"));
    };
    let targets: Vec<&str> = schedule
        .kinds
        .iter()
        .map(|kind| match kind {
            DrillKind::Host => "a host",
            DrillKind::Link => "a link",
            DrillKind::Workload => "a workload",
            DrillKind::Site | DrillKind::SiteCut => "a site",
        })
        .collect();
    let announcement = match schedule.announce_before {
        Some(lead_time) => format!("announced {} in advance", format_duration_in_words(lead_time)),
        None => "not announced".to_owned(),
    };
    Some(format!(
        "drills: {} fails {}, from {hours}; {announcement}",
        targets.join(" or "),
        Schedule::Every(schedule.interval)
    ))
}

fn describe_reminders(reminders: &SecretAgeReminders) -> Option<String> {
    let mut clauses = Vec::new();
    for (secrets, max_age) in [("keys", reminders.max_key_age), ("passwords", reminders.max_password_age)] {
        if let Some(max_age) = max_age {
            clauses.push(format!("{secrets} that are older than {}", format_duration_in_words(max_age)));
        }
    }
    if clauses.is_empty() {
        return None;
    }
    Some(format!("reminders: for {}", join_with_and(&clauses)))
}

/// Formats a duration with an explicit number, such as `90 minutes` or `1 day`. [`format_interval`] omits the
/// number if it is 1.
fn format_duration_in_words(duration: Duration) -> String {
    let text = format_interval(duration);
    if text.contains(' ') { text } else { format!("1 {text}") }
}
