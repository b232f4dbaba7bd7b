//! Finds settings that are each valid, but cannot do what they were written for.
//!
//! Earlier releases accepted such settings, and they do not affect the rest of the cluster, so
//! `palisade check config` only prints a warning.

use crate::backup::{Backup, BackupTool};
use crate::cluster::Cluster;
use crate::drills::DrillKind;
use crate::notify::{NotifyChannel, NotifyTransport, TemplatePiece, WebhookFormat};
use crate::part::PartKind;
use crate::plan::{Plan, PlanStep};
use crate::probe::ProbeKind;
use crate::workload::Workload;

/// Words that only a shell understands.
const SHELL_OPERATORS: [&str; 10] = [">", ">>", "<", "|", "||", "&&", "&", "2>", "2>&1", "&>"];

impl Cluster {
    pub(crate) fn ineffective_settings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for workload in &self.workloads {
            let problems = [
                part_order_problem(workload),
                self.duplicate_database_problem(workload),
                workload_commands(workload).into_iter().find_map(shell_operator_problem),
            ];
            for problem in problems.into_iter().flatten() {
                warnings.push(format!("workload `{}`: {problem}", workload.name));
            }
        }
        warnings.extend(self.guest_backup_warnings());
        for backup in self.backup_tables() {
            let hooks = [&backup.pre_command, &backup.post_command];
            let problems = [
                exclude_problem(backup),
                repository_overlap_problem(backup),
                hooks.into_iter().flatten().find_map(|words| shell_operator_problem(words)),
            ];
            for problem in problems.into_iter().flatten() {
                warnings.push(format!("backup `{}`: {problem}", backup.name));
            }
        }
        for channel in &self.notify_channels {
            warnings.extend(
                channel_problem(channel).map(|problem| format!("channel `{}`: {problem}", channel.name)),
            );
        }
        for plan in &self.plans {
            warnings
                .extend(self.plan_problems(plan).map(|problem| format!("plan `{}`: {problem}", plan.name)));
        }
        let mut kinds = self.drills.schedule.iter().flat_map(|schedule| &schedule.kinds);
        if self.sites.is_empty() && kinds.any(|kind| matches!(kind, DrillKind::Site | DrillKind::SiteCut)) {
            warnings.push(
                "site drills cannot run, because no host has a `site`. Remove it from `kinds`".to_owned(),
            );
        }
        warnings
    }

    /// Detects a PostgreSQL cluster that is both a part `postgres` and, under its unit name, a part
    /// `systemd`.
    fn duplicate_database_problem(&self, workload: &Workload) -> Option<String> {
        let all_parts = || {
            self.workloads.iter().flat_map(|other| other.parts.iter().map(move |part| (other, &part.kind)))
        };
        workload.parts.iter().find_map(|part| {
            let PartKind::Postgres(database) = &part.kind else { return None };
            let unit = format!("postgresql@{}-{}.service", database.version, database.name);
            let (other, _) = all_parts().find(|(_, kind)| matches!(kind, PartKind::Systemd(service) if service.unit == unit))?;
            Some(format!(
                "its PostgreSQL is also the unit `{unit}` of workload `{}`, so it would be started twice. Remove that unit",
                other.name
            ))
        })
    }

    fn plan_problems(&self, plan: &Plan) -> impl Iterator<Item = String> {
        (1..).zip(&plan.steps).filter_map(|(number, step)| {
            let problem = self.step_problem(step)?;
            Some(format!("step {number} cannot work: {problem}"))
        })
    }

    fn step_problem(&self, step: &PlanStep) -> Option<String> {
        if let PlanStep::Move(name, target) = step {
            let workload = self.workload_named(name)?;
            let host = self.host_named(target)?;
            if !workload.hosts.contains(&host.id) {
                return Some(format!("`{target}` is not among the `hosts` of `{name}`. Choose another host"));
            }
        }
        if let PlanStep::RunProgram(program) = step {
            let commands = [Some(&program.run), program.done_check.as_ref(), program.undo.as_ref()];
            return commands.into_iter().flatten().find_map(|words| shell_operator_problem(words));
        }
        None
    }
}

/// The layers of a storage stack, from the bottom up. Each layer needs the ones below it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum StorageLayer {
    Drbd,
    LogicalVolume,
    FileSystem,
    Application,
}

fn storage_layer(kind: &PartKind) -> Option<StorageLayer> {
    if let PartKind::Ocf(ocf) = kind {
        match ocf.agent.as_str() {
            "LVM-activate" => Some(StorageLayer::LogicalVolume),
            "Filesystem" => Some(StorageLayer::FileSystem),
            _ => None,
        }
    } else if matches!(kind, PartKind::Drbd(_)) {
        Some(StorageLayer::Drbd)
    } else if matches!(kind, PartKind::Libvirt(_) | PartKind::Postgres(_)) {
        Some(StorageLayer::Application)
    } else {
        None
    }
}

/// Detects a part that is listed, and therefore started, before the storage that it uses.
fn part_order_problem(workload: &Workload) -> Option<String> {
    let kinds: Vec<&PartKind> = workload.parts.iter().map(|part| &part.kind).collect();
    for (index, provider) in kinds.iter().enumerate() {
        let Some(layer) = storage_layer(provider) else { continue };
        let needs_provider = |kind: &PartKind| {
            // A service, such as an iSCSI initiator, may have to run before a mount, but never before DRBD.
            let is_service = matches!(kind, PartKind::Systemd(_)) || kind.containers().is_some();
            storage_layer(kind) > Some(layer) || (is_service && layer == StorageLayer::Drbd)
        };
        if let Some(consumer) = kinds.iter().take(index).find(|kind| needs_provider(kind)) {
            return Some(format!(
                "`{}` starts before `{}`, which provides its data. Change the order of `parts`",
                consumer.title(),
                provider.title()
            ));
        }
    }
    None
}

fn workload_commands(workload: &Workload) -> Vec<&[String]> {
    let mut commands: Vec<&[String]> =
        workload.recovery_target.client_program.as_deref().into_iter().collect();
    for part in &workload.parts {
        if let PartKind::Command(part) = &part.kind {
            commands.extend([&part.start, &part.stop, &part.status].map(Vec::as_slice));
        }
    }
    for check in workload.checks() {
        if let ProbeKind::Command(program) | ProbeKind::Exec(crate::probe::Exec(program)) = &check.probe.kind
        {
            commands.push(&program.command);
        }
    }
    commands
}

fn shell_operator_problem(words: &[String]) -> Option<String> {
    let operator =
        words.iter().find(|word| SHELL_OPERATORS.contains(&word.as_str()) || word.starts_with(">/"))?;
    Some(format!(
        "{} gets `{operator}` as an argument, because no shell reads the command. Write [\"/bin/sh\", \"-c\", \"...\"]",
        words.first()?
    ))
}

/// Detects an `exclude` pattern that matches everything in a backed-up path, such as `*` or `/srv/shop/**`.
fn exclude_problem(backup: &Backup) -> Option<String> {
    let BackupTool::Restic { paths } = &backup.tool else { return None };
    // A pattern that starts with `!` includes files again.
    if backup.exclude.iter().any(|pattern| pattern.starts_with('!')) {
        return None;
    }
    for pattern in &backup.exclude {
        let prefix = pattern.trim_end_matches(['*', '/']);
        let suffix = pattern.get(prefix.len()..).unwrap_or_default();
        let matches_all_below_prefix = suffix.contains('*') && (prefix.is_empty() || suffix.starts_with('/'));
        if matches_all_below_prefix
            && let Some(path) =
                paths.iter().find(|path| path.ancestors().any(|directory| directory.ends_with(prefix)))
        {
            return Some(format!(
                "`exclude` has `{pattern}`, which excludes all of {}. List only the files to skip",
                path.display()
            ));
        }
    }
    None
}

/// Detects two repositories that are the same location, or of which one is inside the other.
fn repository_overlap_problem(backup: &Backup) -> Option<String> {
    let [first, second] = backup.repositories.as_slice() else { return None };
    let overlaps = match first.local_directory().zip(second.local_directory()) {
        Some((one, other)) => one.starts_with(other) || other.starts_with(one),
        None => first.location.trim_end_matches('/') == second.location.trim_end_matches('/'),
    };
    if !overlaps {
        return None;
    }
    Some(
        "both repositories are in the same location, so they could be lost together. Choose another location for `second`"
            .to_owned(),
    )
}

fn channel_problem(channel: &NotifyChannel) -> Option<String> {
    let problem = match &channel.transport {
        NotifyTransport::Command(words) => return shell_operator_problem(words),
        NotifyTransport::Mail(mail) => match mail.relay.as_ref()?.url.split_once("://")? {
            ("smtp", server) if server.ends_with(":465") => "port 465 uses implicit TLS. Use smtps://",
            ("smtps", server) if server.ends_with(":587") || server.ends_with(":25") => {
                "this port does not use implicit TLS. Use smtp://"
            }
            _ => return None,
        },
        NotifyTransport::Webhook(webhook) => {
            let has_field = webhook.template.iter().any(|piece| matches!(piece, TemplatePiece::Field(_)));
            let is_pagerduty = webhook.known_format() == Some(WebhookFormat::PagerDuty);
            if !webhook.template.is_empty() && !has_field {
                "its `template` has no field, so all messages are the same. Add a field such as {{text}}"
            } else if is_pagerduty && webhook.routing_key.is_none() {
                "PagerDuty rejects messages without the integration key. Add routing_key = { file = \"/path\" }"
            } else {
                return None;
            }
        }
        NotifyTransport::HealthPing(_) => return None,
    };
    Some(problem.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ineffective_settings_get_a_warning() {
        let host = |id: u8| {
            format!(
                "[[host]]\nid = {id}\nname = 'h{id}'\nmachine = '4c4c4544-0051-3510-8052-b4c04f4d313{id}'\nlinks = ['10.0.0.{id}:1']\n"
            )
        };
        let head = format!(
            "[cluster]\nname = 'x'\nkeys = [ {{ id = 1, file = '/k' }} ]\n{}{}{}",
            host(1),
            host(2),
            host(3)
        );
        let workload = "[[workload]]\nid = 1\nname = 'w'\nhosts = ['h1', 'h2']\n";
        let backup = "systemd = 'w.service'; [[backup]]; name = 'b'; workload = 'w'; restic = { repository = '/mnt/b', paths = ['/srv/w'], password = { file = '/p' } }; ";
        let channel = "systemd = 'w.service'; [[notify]]; name = 'n'; ";
        let excluding = format!("{backup}exclude = [@]");
        let second = format!("{backup}second = {{ repository = @ }}");
        let hook = format!("{backup}before = ['/bin/dump', @, '/srv/w/d']");
        let relay = format!("{channel}mail = ['root']; from = 'a@b'; smtp = @").replace("a@b", "root");
        let template = format!("{channel}webhook = {{ url = 'https://h/' }}; template = @");
        for (settings, wrong, right, expected) in [
            (
                "parts = [@]",
                "{ systemd = 'w.service' }, { drbd = 'r0' }",
                "{ drbd = 'r0' }, { systemd = 'w.service' }",
                "order of `parts`",
            ),
            (
                "parts = [{ postgres = '15/main' }, { systemd = @ }]",
                "'postgresql@15-main.service'",
                "'pgbouncer.service'",
                "twice",
            ),
            ("systemd = 'w.service'; check = { exec = ['/bin/ask', @, 'grep'] }", "'|'", "'a|b'", "no shell"),
            (
                "systemd = 'w.service'; [[plan]]; name = 'p'; steps = [{ move = 'w', to = @ }]",
                "'h3'",
                "'h2'",
                "step 1 cannot work",
            ),
            (
                "systemd = 'w.service'; [drills]; every = '13w'; hours = '02:00-04:00'; kinds = [@]",
                "'site'",
                "'host'",
                "site drills cannot run",
            ),
            (&excluding, "'*'", "'*.tmp'", "all of /srv/w"),
            (&excluding, "'/srv/w/**'", "'/srv/w/cache/**'", "all of /srv/w"),
            (&second, "'local:/mnt/b/more'", "'/mnt/b2'", "the same location"),
            (&hook, "'>'", "'--to'", "no shell"),
            (&relay, "'smtp://h:465'", "'smtps://h:465'", "smtps://"),
            (&template, "'\"${text}\"'", "'\"{{text}}\"'", "no field"),
            (
                &format!("{channel}webhook = {{ url = @ }}"),
                "'https://events.pagerduty.com/v2/enqueue'",
                "'https://h/'",
                "routing_key",
            ),
        ] {
            let [wrong, right] = [wrong, right].map(|value| {
                let text = format!("{head}{workload}{}\n", settings.replace("; ", "\n").replace('@', value));
                Cluster::parse(&text, "test").unwrap_or_else(|error| panic!("{error}")).ineffective_settings()
            });
            assert!(
                wrong.len() == 1 && wrong[0].contains(expected) && right.is_empty(),
                "{settings}: {wrong:?} {right:?}"
            );
        }
    }
}
