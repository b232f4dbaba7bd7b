//! Everything that happens by itself at a time, in words, so that an operator sees whether the file says what was meant.

use palisade_client::join_with_and;
use palisade_config::{
    Backup, BackupTool, Cluster, DrillKind, DrillSettings, NotifyChannel, NotifyTransport, Schedule,
    SecretAgeReminders, TimeWindow, format_interval,
};
use palisade_proto::Duration;

/// One line for each. Empty if the configuration has none.
pub(super) fn describe(cluster: &Cluster) -> String {
    let mut lines: Vec<String> = cluster.backup_tables().map(backup).collect();
    lines.extend(crate::backups::describe_covered_guests(cluster));
    lines.extend(cluster.notify_channels.iter().map(channel));
    lines.extend(cluster.workloads.iter().filter_map(|workload| {
        let (name, failback) = (&workload.name, workload.failback.as_ref()?);
        Some(format!(
            "workload `{name}`: fails back after {}, from {}",
            length(failback.delay),
            failback.time_window
        ))
    }));
    lines.extend(drills(&cluster.drills));
    lines.extend(reminders(&cluster.reminders));
    if lines.is_empty() {
        return String::new();
    }
    format!("SCHEDULES (times of day are in each host's time zone)\n  {}\n\n", lines.join("\n  "))
}

fn backup(backup: &Backup) -> String {
    let mut told = vec![format!("saved {}", backup.schedule)];
    match &backup.tool {
        BackupTool::PgBackRest { full_every, .. } | BackupTool::VirtNbdBackup { full_every, .. } => {
            told.push(format!("in full {}", Schedule::Every(*full_every)));
        }
        BackupTool::Restic { .. } | BackupTool::ResticGuest { .. } | BackupTool::Command(_) => {}
    }
    told.push(
        backup
            .restore_test
            .as_ref()
            .map_or("no restore test".to_owned(), |prove| format!("restore test {}", prove.schedule)),
    );
    told.extend(backup.scrub.as_ref().map(|scrub| format!("live data checked {}", scrub.schedule)));
    told.push(backup.retention.map_or("keeps all backups".to_owned(), |keep| {
        let counts = keep.counts.iter().filter(|(_, count)| *count > 0).map(|(name, count)| match *name {
            "last" => format!("the last {count}"),
            name => format!("{count} {name}"),
        });
        format!("keeps {}", join_with_and(&counts.collect::<Vec<_>>()))
    }));
    format!("backup `{}`: {}", backup.name, told.join("; "))
}

fn channel(channel: &NotifyChannel) -> String {
    if let (NotifyTransport::HealthPing(_), Some(time)) = (&channel.transport, channel.repeat_interval) {
        return format!("channel `{}`: pings {} while all is well", channel.name, Schedule::Every(time));
    }
    let again = |time| format!("{} until it is acknowledged or over", Schedule::Every(time));
    format!(
        "channel `{}`: sends an incident {}",
        channel.name,
        channel.repeat_interval.map_or("once".to_owned(), again)
    )
}

fn drills(drills: &DrillSettings) -> Option<String> {
    let hours = &drills.hours;
    let Some(schedule) = &drills.schedule else {
        return (*hours != TimeWindow::default()).then(|| format!("drills: only by a command, from {hours}"));
    };
    let fault = |kind: &DrillKind| match kind {
        DrillKind::Host => "a host",
        DrillKind::Link => "a link",
        DrillKind::Workload => "a workload",
        DrillKind::Site | DrillKind::SiteCut => "a site",
    };
    let faults: Vec<&str> = schedule.kinds.iter().map(fault).collect();
    let announced = schedule
        .announce_before
        .map_or("not announced".to_owned(), |time| format!("announced {} before", length(time)));
    Some(format!(
        "drills: {} fails {}, from {hours}; {announced}",
        faults.join(" or "),
        Schedule::Every(schedule.interval)
    ))
}

fn reminders(reminders: &SecretAgeReminders) -> Option<String> {
    let ages = [("keys", reminders.max_key_age), ("passwords", reminders.max_password_age)];
    let told: Vec<String> = ages
        .iter()
        .filter_map(|(what, age)| Some(format!("{what} that are older than {}", length((*age)?))))
        .collect();
    (!told.is_empty()).then(|| format!("reminders: of {}", join_with_and(&told)))
}

/// `1 day`, `90 minutes`.
fn length(time: Duration) -> String {
    let words = format_interval(time);
    if words.contains(' ') { words } else { format!("1 {words}") }
}
