//! The tables of a cluster. Their rows keep their places, whatever happens.

use maud::{Markup, html};
use palisade_client::copy_words;
use palisade_client::readiness::Readiness;
use palisade_client::status::{
    AddressStatus, CheckState, CopyRole, CopyStatus, FencePathStatus, HostHealth, HostState, HostStatus,
    MigrationStatus, SiteState, SiteStatus, Takeover, WorkloadStatus,
};
use palisade_client::verdict::{could_start_on, without_watchdog};
use palisade_client::{all_of, span};

use super::Visit;
use super::parts::{ago, label, length, moment, names, prose, seen, share, table, text, value};
use crate::clusters::Report;
use crate::orders::Share;
use crate::view::{Backup, Part, State, View};

/// What a host has said about itself is unknown after so long without a heartbeat.
const HEARD_MS: u64 = 3000;

/// The workloads of a host that its row names.
const RUNS_MAX: usize = 12;

/// The report that counts, at the time of the view.
pub(super) struct Tables<'a> {
    visit: &'a Visit,
    /// The rows that are shown.
    part: Part<'a>,
    view: &'a View<'a>,
    report: &'a Report,
    is_fresh: bool,
    age_ms: u64,
}

impl<'a> Tables<'a> {
    pub(super) fn new(visit: &'a Visit, view: &'a View<'a>, report: &'a Report, part: Part<'a>) -> Self {
        Self {
            visit,
            part,
            view,
            report,
            is_fresh: view.state != State::Unknown,
            age_ms: report.age_ms(view.now),
        }
    }

    /// A length of time in the report, which has grown since.
    fn now(&self, ms: Option<u64>) -> Option<u64> {
        ms.map(|ms| ms.saturating_add(self.age_ms))
    }

    fn heard_ms(&self, name: &str) -> Option<u64> {
        let status = &self.report.status;
        if name == status.host {
            Some(0)
        } else {
            status.hosts.iter().find(|host| host.name == name)?.heard_ms
        }
    }

    fn hears(&self, host: &str) -> bool {
        self.is_fresh && self.heard_ms(host).is_some_and(|ms| ms < HEARD_MS)
    }

    fn site(&self, site: &SiteStatus) -> Vec<Markup> {
        let status = &self.report.status;
        let weight = match site.state {
            SiteState::Up => State::Well,
            SiteState::Away => State::Planned,
            SiteState::Out => State::Alarm,
            SiteState::Unreachable => State::Down,
        };
        let state = html! { (label(weight, site.state.name())) @if site.preferred { ", preferred" } };
        let hosts: Vec<&str> = status.hosts_at(&site.name).map(|host| host.name.as_str()).collect();
        let runs: Vec<String> =
            status.workloads_at(&site.name).map(|one| one.with_home_unless(&site.name)).collect();
        let heard = hosts.iter().filter_map(|host| self.heard_ms(host)).min();
        vec![
            text(&site.name),
            value(self.is_fresh, &state),
            text(names(&hosts, "none")),
            value(self.is_fresh, &text(names(&runs, "nothing"))),
            seen(self.now(heard)),
        ]
    }

    fn host(&self, host: &HostStatus) -> Vec<Markup> {
        let status = &self.report.status;
        let weight = match host.state {
            HostState::Member => State::Well,
            HostState::Maintenance => State::Planned,
            HostState::Joining | HostState::Left | HostState::Away => State::Alarm,
            HostState::Suspect
            | HostState::Fencing
            | HostState::Isolated
            | HostState::Dead
            | HostState::Unheard
            | HostState::Other(_) => State::Down,
        };
        let state = html! {
            (label(weight, host.state_in_words()))
            @if status.coordinator.as_ref() == Some(&host.name) { ", coordinator" }
            @if host.drained { " " (label(State::Planned, "drained")) }
            @if let Some(left) = host.maintenance_ms { " " @if left == 0 { "overdue" } @else { (length(left)) " left" } }
            @if let Some(ms) = self.now(host.state_for_ms).filter(|_| self.is_fresh) { span.quiet { " for " (length(ms)) } }
        };
        let runs = status
            .workloads
            .iter()
            .filter(|one| one.on.contains(&host.name) && !one.not_yet_on.contains(&host.name));
        let runs: Vec<&str> = runs.map(|one| one.name.as_str()).collect();
        let is_awaited = status.workloads.iter().any(|one| one.waits_for.contains(&host.name));
        let runs = match is_awaited && !host.last_ran.is_empty() {
            true => format!("{}, perhaps", all_of(&host.last_ran)),
            false => match runs.split_at_checked(RUNS_MAX) {
                Some((first, more @ [_, _, ..])) => format!("{} and {} more", first.join(", "), more.len()),
                Some(_) | None => names(&runs, "nothing"),
            },
        };
        let health = host.health.as_ref().map_or_else(
            || label(State::Unknown, "unknown"),
            |health| {
                value(
                    self.hears(&host.name),
                    &label(
                        if *health == HostHealth::Healthy { State::Well } else { State::Alarm },
                        health.name(),
                    ),
                )
            },
        );
        let (state, runs) = (value(self.is_fresh, &state), value(self.is_fresh, &text(runs)));
        vec![self.visit.host_link(&host.name), state, runs, health, seen(self.now(self.heard_ms(&host.name)))]
    }

    fn workload(&self, workload: &'a WorkloadStatus) -> Vec<Markup> {
        let status = &self.report.status;
        let running: Vec<&String> =
            workload.on.iter().filter(|host| !workload.not_yet_on.contains(host)).collect();
        let there = running.first().and_then(|host| self.view.fresh(host));
        let there =
            there.and_then(|report| report.status.workloads.iter().find(|one| one.name == workload.name));
        let lost = status.hosts.iter().filter(|host| workload.waits_for.contains(&host.name));
        let perhaps: Vec<&str> =
            lost.filter(|host| host.last_ran.contains(&workload.name)).map(|host| &*host.name).collect();
        let hangs = there
            .and_then(|there| there.check.as_ref())
            .is_some_and(|check| check.state == CheckState::Hangs);
        let state = html! {
            @if hangs { (label(State::Down, "does not answer")) " on " (all_of(&running)) }
            @else if let Some((host, migration)) = self.migration(workload) {
                "migrates from " (host) " to " (migration.to) " "
                (share(Share { done_bytes: migration.total.saturating_sub(migration.remaining), total_bytes: migration.total }))
            }
            @else if !running.is_empty() { "running on " (all_of(&running)) }
            @else if !workload.is_wanted() { (label(State::Planned, "stopped")) }
            // A host without a quorum may be the one that is cut off.
            @else if !status.quorate { (label(State::Unknown, "unknown")) }
            @else {
                (label(State::Down, "down"))
                @if !perhaps.is_empty() { " perhaps still on " (all_of(&perhaps)) }
                @else if !workload.claimed_on.is_empty() { " starting on " (all_of(&workload.claimed_on)) }
            }
        };
        let others = match could_start_on(workload) {
            None => label(State::Unknown, "unknown"),
            Some(hosts) if hosts.is_empty() || workload.waits_for.is_empty() => {
                text(names(&hosts, "no other host"))
            }
            Some(hosts) => {
                text(format!("{}, after the fence of {}", hosts.join(", "), all_of(&workload.waits_for)))
            }
        };
        let is_used = |address: &&AddressStatus| running.iter().all(|host| status.is_used_on(address, host));
        let addresses: Vec<String> =
            workload.addresses.iter().filter(is_used).map(|address| address.ip.to_string()).collect();
        let lasts = workload
            .down_for_ms
            .or(workload.running_for_ms)
            .or_else(|| there?.addresses.iter().find_map(|address| address.held_ms))
            .filter(|_| self.is_fresh);
        let heard = running
            .first()
            .copied()
            .or(workload.waits_for.first())
            .map_or(Some(0), |host| self.heard_ms(host));
        vec![
            self.visit.workload_link(&workload.name),
            value(self.is_fresh, &state),
            value(self.is_fresh, &others),
            text(names(&addresses, "none")),
            text(self.now(lasts).map(length).unwrap_or_default()),
            seen(self.now(heard)),
        ]
    }

    /// Only the host that a guest leaves knows of its migration.
    fn migration(&self, workload: &'a WorkloadStatus) -> Option<(&'a String, &'a MigrationStatus)> {
        workload.on.iter().filter(|_| workload.guest.is_some()).find_map(|host| {
            Some((
                host,
                self.view
                    .fresh(host)?
                    .status
                    .workload_named(&workload.name)?
                    .guest
                    .as_ref()?
                    .migration
                    .as_ref()?,
            ))
        })
    }

    fn copy(&self, workload: &str, copy: &CopyStatus) -> Vec<Markup> {
        let is_known = copy.state != CopyRole::Unknown;
        let weight = if copy.state.is_usable() { State::Well } else { State::Alarm };
        let role = html! { (label(if is_known { weight } else { State::Unknown }, copy.state.name())) " on " (copy.host) };
        let words = copy_words::has_all_data(copy);
        let complete = match copy.takeover() {
            Takeover::Prompt | Takeover::Slow(_) => text(words),
            Takeover::Unknown => label(State::Unknown, &words),
            Takeover::Fails(_) => label(State::Alarm, &words),
            Takeover::Incomplete => label(State::Alarm, "no"),
        };
        vec![
            text(workload),
            value(self.is_fresh, &role),
            value(is_known && self.hears(&copy.host), &complete),
            copy_words::behind(copy).map_or_else(|| text(""), |behind| value(self.is_fresh, &text(behind))),
            prose(&copy_words::remarks(workload, copy).join(". ")),
            seen(self.now(self.heard_ms(&copy.host))),
        ]
    }

    fn backup(&self, backup: &Backup<'_>) -> Vec<Markup> {
        let Backup { name, report, save, prove, is_here } = backup;
        let (is_fresh, age_ms) = (report.is_fresh(self.view.now), report.age_ms(self.view.now));
        let now = |ms: Option<u64>| ms.map(|ms| ms.saturating_add(age_ms));
        let jobs = || [Some(save), prove.as_ref()].into_iter().flatten();
        let trouble = jobs().find_map(|job| job.failure.as_ref().or(job.warning.as_ref()));
        let state = html! {
            @if !is_here { (label(State::Planned, "not made")) " " (save.not_here.as_deref().unwrap_or_default()) }
            @else if let Some(trouble) = trouble { (label(State::Alarm, "alarm")) " " (prose(trouble)) }
            @else if let Some(progress) = &save.progress { (progress.step) " on " (report.status.host) }
            @else { "made on " (report.status.host) }
        };
        let proof = prove.and_then(|job| job.proof.as_ref());
        let proven = prove.map_or_else(|| "not configured".to_owned(), |job| ago(now(job.succeeded_ms)));
        vec![
            text(name),
            value(is_fresh, &text(proven)),
            text(proof.map(|proof| span(proof.recovery_ms)).unwrap_or_default()),
            value(is_fresh, &state),
            text(ago(now(save.succeeded_ms))),
        ]
    }

    fn path(&self, path: &FencePathStatus) -> Vec<Markup> {
        let answer = match (&path.error, path.proven_ms) {
            (Some(error), _) => html! { (label(State::Alarm, "fails")) " " (prose(error)) },
            (None, Some(_)) => text("works"),
            (None, None) => label(State::Unknown, "not tested"),
        };
        let tested = seen(self.now(path.tested_ms.or(path.proven_ms)));
        vec![text(&path.fences), text(&path.device), value(self.is_fresh, &answer), tested]
    }

    fn section(&self, name: &str, summary: &str, columns: &[(&str, &str)], rows: &[Vec<Markup>]) -> Markup {
        let is_wide = columns.len() > 4;
        html! {
            @if !rows.is_empty() {
                section.half[!is_wide] {
                    h2 { (name) @if !summary.is_empty() { " " small { (value(self.is_fresh, &text(summary))) } } }
                    (table(name, if is_wide { "fold" } else { "" }, columns, rows))
                }
            }
        }
    }

    pub(super) fn sites(&self) -> Markup {
        let rows: Vec<_> = self.report.status.sites.iter().map(|site| self.site(site)).collect();
        self.section(
            "Sites",
            "",
            &[("Site", ""), ("State", ""), ("Hosts", ""), ("Runs", ""), ("Seen", "n")],
            &rows,
        )
    }

    pub(super) fn hosts(&self) -> Markup {
        let hosts = || self.report.status.hosts.iter().filter(|host| self.part.has([&host.name], None));
        let rows: Vec<_> = hosts().map(|host| self.host(host)).collect();
        let members = hosts().filter(|host| host.state == HostState::Member).count();
        let columns = [("Host", ""), ("State", ""), ("Runs", ""), ("Health", ""), ("Seen", "n")];
        self.section("Hosts", &format!("members: {members} of {}", rows.len()), &columns, &rows)
    }

    pub(super) fn workloads(&self) -> Markup {
        let all = || {
            self.report
                .status
                .workloads
                .iter()
                .filter(|one| self.part.has(one.on.iter().chain(&one.waits_for), Some(&one.name)))
        };
        let rows: Vec<_> = all().map(|workload| self.workload(workload)).collect();
        let running = all().filter(|one| one.runs_on().is_some()).count();
        let columns = [
            ("Workload", ""),
            ("State", ""),
            ("Can also run on", ""),
            ("Address", "w"),
            ("For", "n"),
            ("Seen", "n"),
        ];
        self.section("Workloads", &format!("running: {running} of {}", rows.len()), &columns, &rows)
    }

    pub(super) fn copies(&self) -> Markup {
        if self.report.status.workloads.iter().all(|one| one.copies.is_none()) {
            return html! {};
        }
        let copied = self.view.with_copies(&self.report.status).workloads;
        let copies = copied
            .iter()
            .flat_map(|one| one.copies.iter().flat_map(|all| &all.hosts).map(move |copy| (&one.name, copy)));
        let copies = copies.filter(|(name, copy)| self.part.has([&copy.host], Some(name)));
        let rows: Vec<_> = copies.map(|(name, copy)| self.copy(name, copy)).collect();
        let columns = [
            ("Data", ""),
            ("Copy", ""),
            ("Has all data", ""),
            ("Behind", ""),
            ("Remarks", "w"),
            ("Seen", "n"),
        ];
        self.section("Data copies", "", &columns, &rows)
    }

    /// The page of a host or a workload also offers their orders.
    pub(super) fn backups(&self) -> Markup {
        let all = self.view.backups();
        let rows: Vec<_> = all
            .iter()
            .filter(|backup| self.part.has_backup(backup))
            .map(|backup| self.backup(backup))
            .collect();
        let columns =
            [("Backup of", ""), ("Last proven restore", ""), ("It took", ""), ("State", ""), ("Newest", "n")];
        html! {
            @if !rows.is_empty() {
                section {
                    h2 { "Backups" }
                    (table("Backups", "fold", &columns, &rows))
                    @if !matches!(self.part, Part::All) { (self.visit.actions(&crate::actions::of_backups(self.view, self.part))) }
                }
            }
        }
    }

    pub(super) fn paths(&self) -> Markup {
        let paths =
            || self.report.status.fence_paths.iter().filter(|path| self.part.has([&path.fences], None));
        let rows: Vec<_> = paths().map(|path| self.path(path)).collect();
        let failing = paths().filter(|path| path.error.is_some()).count();
        let columns = [("Fences", ""), ("Device", ""), ("Last answer", ""), ("Tested", "n")];
        self.section("Fence paths", &format!("failing: {failing} of {}", rows.len()), &columns, &rows)
    }

    pub(super) fn quorum(&self) -> Markup {
        let status = &self.report.status;
        let votes = html! {
            @if !status.quorate { (label(State::Down, "no quorum")) " " }
            (status.view.len()) " of " (status.electorate.len()) " votes"
            @if status.witness.granting { " and the witness" }
            @match status.quorum_margin() {
                ..0 => {}
                0 => { ". The cluster cannot lose another host" }
                1 => { ". The cluster can lose 1 more host" }
                more => { ". The cluster can lose " (more) " more hosts" }
            }
        };
        let witness = html! {
            @if !status.witness.configured { "none" }
            @else if status.witness.is_silent() { (label(State::Alarm, "does not answer")) }
            @else if status.witness.proven_ms.is_some() { "answered " (ago(self.now(status.witness.proven_ms))) }
            @else { "no answer yet" }
        };
        let Readiness { score, parts, last_drill, .. } = Readiness::of(status);
        let drill = text(last_drill.map_or_else(
            || "never".to_owned(),
            |drill| format!("{}, {}", moment(drill.time_ms), drill.verdict),
        ));
        let readiness = html! {
            (score) " of 100, as host " (status.host) " sees it"
            @for (at, why) in parts.iter().filter_map(|part| part.why.as_ref()).enumerate() { (if at == 0 { ": " } else { "; " }) (why) }
        };
        html! {
            section {
                h2 { "Quorum and readiness" }
                dl.facts {
                    @for (name, fact) in [("Quorum", votes), ("Witness", witness), ("Readiness", readiness), ("Last drill", drill)] {
                        dt { (name) } dd { (value(self.is_fresh, &fact)) }
                    }
                    @if let Some(note) = without_watchdog(status) { dt { "Watchdog" } dd { (prose(&note)) } }
                }
            }
        }
    }
}
