//! Settings that are valid one by one, and cannot do what they are written for. Earlier releases have accepted them, and they endanger no
//! other workload, so `palisade check config` prints a warning.

use crate::backup::{Backup, BackupTool};
use crate::cluster::Cluster;
use crate::drills::DrillKind;
use crate::notify::{NotifyChannel, NotifyTransport, TemplatePiece, WebhookFormat};
use crate::part::PartKind;
use crate::plan::{Plan, PlanStep};
use crate::probe::ProbeKind;
use crate::workload::Workload;

/// Words that only a shell understands.
const OPERATORS: [&str; 10] = [">", ">>", "<", "|", "||", "&&", "&", "2>", "2>&1", "&>"];

impl Cluster {
    pub(crate) fn ineffective_settings(&self) -> Vec<String> {
        let mut all = Vec::new();
        for workload in &self.workloads {
            let found = misordered(workload).into_iter().chain(self.unit_of_database(workload));
            let found = found.chain(programs(workload).into_iter().find_map(needs_shell));
            all.extend(found.map(|what| format!("workload `{}`: {what}", workload.name)));
        }
        all.extend(self.guest_backup_warnings());
        for backup in self.backup_tables() {
            let hooks = [&backup.pre_command, &backup.post_command]
                .into_iter()
                .flatten()
                .find_map(|words| needs_shell(words));
            let found = saves_nothing(backup).into_iter().chain(one_place_twice(backup)).chain(hooks);
            all.extend(found.map(|what| format!("backup `{}`: {what}", backup.name)));
        }
        for channel in &self.notify_channels {
            all.extend(cannot_send(channel).map(|what| format!("channel `{}`: {what}", channel.name)));
        }
        for plan in &self.plans {
            all.extend(self.failing_steps(plan).map(|what| format!("plan `{}`: {what}", plan.name)));
        }
        let mut kinds = self.drills.schedule.iter().flat_map(|schedule| &schedule.kinds);
        if self.sites.is_empty() && kinds.any(|kind| matches!(kind, DrillKind::Site | DrillKind::SiteCut)) {
            all.push(
                "no drill of a site can run, because no host has a `site`. Remove it from `kinds`".to_owned(),
            );
        }
        all
    }

    /// Two names of one service.
    fn unit_of_database(&self, workload: &Workload) -> Option<String> {
        let parts = || {
            self.workloads.iter().flat_map(|other| other.parts.iter().map(move |part| (other, &part.kind)))
        };
        workload.parts.iter().find_map(|part| {
            let PartKind::Postgres(database) = &part.kind else { return None };
            let unit = format!("postgresql@{}-{}.service", database.version, database.name);
            let (other, _) = parts().find(|(_, kind)| matches!(kind, PartKind::Systemd(its) if its.unit == unit))?;
            Some(format!(
                "its PostgreSQL is also the unit `{unit}` of workload `{}`, so it would be started twice. Remove that unit",
                other.name
            ))
        })
    }

    fn failing_steps<'a>(&'a self, plan: &'a Plan) -> impl Iterator<Item = String> + 'a {
        (1..).zip(&plan.steps).filter_map(move |(number, step)| {
            let what = if let PlanStep::Move(name, to) = step {
                let (workload, host) =
                    (self.workloads.iter().find(|one| one.name == *name)?, self.host_named(to)?);
                (!workload.hosts.contains(&host.id))
                    .then(|| format!("`{to}` is not among the `hosts` of `{name}`. Write another host"))
            } else if let PlanStep::RunProgram(program) = step {
                [Some(&program.run), program.done_check.as_ref(), program.undo.as_ref()]
                    .into_iter()
                    .flatten()
                    .find_map(|words| needs_shell(words))
            } else {
                None
            };
            what.map(|what| format!("step {number} cannot work: {what}"))
        })
    }
}

/// Parts start in their order, so a volume has to come before all that uses it.
fn misordered(workload: &Workload) -> Option<String> {
    let rank = |kind: &PartKind| {
        if let PartKind::Ocf(ocf) = kind {
            return ["LVM-activate", "Filesystem"]
                .iter()
                .position(|agent| *agent == ocf.agent)
                .map(|at| at + 1);
        }
        if matches!(kind, PartKind::Drbd(_)) {
            Some(0)
        } else {
            matches!(kind, PartKind::Libvirt(_) | PartKind::Postgres(_)).then_some(3)
        }
    };
    let kinds: Vec<&PartKind> = workload.parts.iter().map(|part| &part.kind).collect();
    kinds.iter().enumerate().find_map(|(at, later)| {
        let its = rank(later)?;
        // A service may have to run before a mount, as a client of iSCSI does. None has to before DRBD.
        let is_service = |kind: &PartKind| {
            its == 0 && (matches!(kind, PartKind::Systemd(_)) || kind.containers().is_some())
        };
        let user = kinds.iter().take(at).find(|kind| rank(kind) > Some(its) || is_service(kind))?;
        Some(format!(
            "`{}` starts before `{}`, which provides its data. Change the order of `parts`",
            user.title(),
            later.title()
        ))
    })
}

fn programs(workload: &Workload) -> Vec<&[String]> {
    let mut all: Vec<&[String]> = workload.recovery_target.client_program.as_deref().into_iter().collect();
    for part in &workload.parts {
        if let PartKind::Command(part) = &part.kind {
            all.extend([&part.start, &part.stop, &part.status].map(Vec::as_slice));
        }
    }
    for check in workload.checks() {
        if let ProbeKind::Command(program) | ProbeKind::Exec(crate::probe::Exec(program)) = &check.probe.kind
        {
            all.push(&program.command);
        }
    }
    all
}

fn needs_shell(words: &[String]) -> Option<String> {
    let operator = words.iter().find(|word| OPERATORS.contains(&word.as_str()) || word.starts_with(">/"))?;
    Some(format!(
        "{} gets `{operator}` as an argument, because no shell reads the command. Write [\"/bin/sh\", \"-c\", \"...\"]",
        words.first()?
    ))
}

/// A pattern that matches a whole path or all that is in it, such as `*` or `/srv/shop/**`.
fn saves_nothing(backup: &Backup) -> Option<String> {
    let BackupTool::Restic { paths } = &backup.tool else { return None };
    // A pattern with `!` takes files back in.
    backup.exclude.iter().filter(|_| backup.exclude.iter().all(|pattern| !pattern.starts_with('!'))).find_map(
        |pattern| {
            let before = pattern.trim_end_matches(['*', '/']);
            let is_wild = pattern
                .get(before.len()..)
                .is_some_and(|rest| rest.contains('*') && (before.is_empty() || rest.starts_with('/')));
            let path = paths
                .iter()
                .find(|path| is_wild && path.ancestors().any(|folder| folder.ends_with(before)))?;
            Some(format!(
                "`exclude` has `{pattern}`, which leaves out all of {}. Write what is not to be saved",
                path.display()
            ))
        },
    )
}

/// Two names of one place.
fn one_place_twice(backup: &Backup) -> Option<String> {
    let [first, second] = backup.repositories.as_slice() else { return None };
    let is_same = match first.local_directory().zip(second.local_directory()) {
        Some((one, other)) => one.starts_with(other) || other.starts_with(one),
        None => first.location.trim_end_matches('/') == second.location.trim_end_matches('/'),
    };
    is_same.then(|| {
        "both repositories are in one place, so one loss takes both. Write another place into `second`"
            .to_owned()
    })
}

fn cannot_send(channel: &NotifyChannel) -> Option<String> {
    let what = match &channel.transport {
        NotifyTransport::Command(words) => return needs_shell(words),
        NotifyTransport::Mail(mail) => match mail.relay.as_ref()?.url.split_once("://")? {
            ("smtp", server) if server.ends_with(":465") => "port 465 begins with TLS. Write smtps://",
            ("smtps", server) if server.ends_with(":587") || server.ends_with(":25") => {
                "this port begins without TLS. Write smtp://"
            }
            _ => return None,
        },
        NotifyTransport::Webhook(webhook) => match () {
            () if !webhook.template.is_empty()
                && !webhook.template.iter().any(|piece| matches!(piece, TemplatePiece::Field(_))) =>
            {
                "its `template` has no field, so all messages are the same. Write a field such as {{text}}"
            }
            () if webhook.known_format() == Some(WebhookFormat::PagerDuty)
                && webhook.routing_key.is_none() =>
            {
                "PagerDuty takes no message without the integration key. Add routing_key = { file = \"/path\" }"
            }
            () => return None,
        },
        NotifyTransport::HealthPing(_) => return None,
    };
    Some(what.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_work_is_named_and_its_neighbour_is_not() {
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
        let (excluding, second, hook) = (
            format!("{backup}exclude = [@]"),
            format!("{backup}second = {{ repository = @ }}"),
            format!("{backup}before = ['/bin/dump', @, '/srv/w/d']"),
        );
        let (relay, template) = (
            format!("{channel}mail = ['root']; from = 'a@b'; smtp = @").replace("a@b", "root"),
            format!("{channel}webhook = {{ url = 'https://h/' }}; template = @"),
        );
        for (settings, wrong, right, told) in [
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
                "no drill of a site",
            ),
            (&excluding, "'*'", "'*.tmp'", "all of /srv/w"),
            (&excluding, "'/srv/w/**'", "'/srv/w/cache/**'", "all of /srv/w"),
            (&second, "'local:/mnt/b/more'", "'/mnt/b2'", "one place"),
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
                wrong.len() == 1 && wrong[0].contains(told) && right.is_empty(),
                "{settings}: {wrong:?} {right:?}"
            );
        }
    }
}
