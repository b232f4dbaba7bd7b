//! The backups of a cluster, a host or a workload.

use axum::response::Response;
use maud::{Markup, html};
use palisade_client::format_duration;
use palisade_core::config::job::JobStatus;

use super::parts::{ago, label, prose, rating, some_of, table, text, value};
use super::{Tab, Visit, live};
use crate::actions;
use crate::protection::{Rated, rated};
use crate::refusal::Refusal;
use crate::view::{Backup, Part, State, View};

pub(super) async fn list(visit: Visit) -> Result<Response, Refusal> {
    live::respond(visit, live::SLOW, |visit| {
        visit.page(Tab::Backups, |view, _| {
            let (all, workloads) =
                (view.backups(), view.report.iter().flat_map(|report| &report.status().workloads));
            let without = workloads
                .map(|one| &one.name)
                .filter(|name| !all.iter().any(|one| Part::Workload(name).has_backup(one)));
            let without: Vec<&String> = without.collect();
            let main = html! {
                section.verdict {
                    h1 { "Backups" }
                    p { "To make, test or restore a backup, open its workload or its host." }
                    @if !without.is_empty() { p { "Without a backup: " (some_of(&without)) "." } }
                }
                div.grid { (section(visit, view, Part::All)) }
            };
            Ok(("Backups".to_owned(), main))
        })
    })
}

/// The last backup, and its age.
pub(super) fn made(view: &View<'_>, backup: &Backup<'_>) -> (Rated, Option<u64>) {
    last_run(view, backup, backup.save)
}

/// The last restore test, and its age.
pub(super) fn tested(view: &View<'_>, backup: &Backup<'_>) -> (Rated, Option<u64>) {
    backup.prove.map_or((rated(State::Planned, "not set up"), None), |job| last_run(view, backup, job))
}

fn last_run(view: &View<'_>, backup: &Backup<'_>, job: &JobStatus) -> (Rated, Option<u64>) {
    let age_ms = job.last_success_ago_ms.map(|ms| ms.saturating_add(backup.report.age_ms(view.now)));
    let is_late = backup.report.status().unhealthy_probes.iter().any(|probe| probe.probe == job.name);
    let rated = match age_ms {
        _ if job.failure.is_some() => rated(State::Alarm, "failed"),
        // Another host may have made it.
        None if !backup.is_here => rated(State::Unknown, "unknown"),
        None => rated(State::Alarm, "never"),
        Some(_) => rated(if is_late { State::Alarm } else { State::Well }, ago(age_ms)),
    };
    (rated, age_ms)
}

fn row(visit: &Visit, view: &View<'_>, backup: &Backup<'_>) -> Vec<Markup> {
    let Backup { name, report, save, prove, is_here } = backup;
    let is_fresh = report.is_fresh(view.now);
    let trouble = [Some(save), prove.as_ref()]
        .into_iter()
        .flatten()
        .find_map(|job| job.failure.as_ref().or(job.warning.as_ref()));
    let state = html! {
        @if !is_here { (label(State::Planned, "not made")) " " (save.not_run_here_reason.as_deref().unwrap_or_default()) }
        @else if let Some(trouble) = trouble { (label(State::Alarm, "alarm")) " " (prose(trouble)) }
        @else if let Some(progress) = &save.progress { (progress.step) " on " (report.host) }
        @else { "runs on " (report.host) }
    };
    let took =
        prove.and_then(|job| job.last_restore_test.as_ref()).map(|proof| format_duration(proof.recovery_ms));
    vec![
        text(name),
        save.workload
            .as_ref()
            .map_or_else(|| visit.host_link(&report.host), |name| visit.workload_link(name)),
        value(is_fresh, &rating(&made(view, backup).0)),
        value(is_fresh, &rating(&tested(view, backup).0)),
        text(took.unwrap_or_default()),
        value(is_fresh, &state),
    ]
}

/// The page of a host or a workload also offers their orders.
pub(super) fn section(visit: &Visit, view: &View<'_>, part: Part<'_>) -> Markup {
    let rows: Vec<_> =
        view.backups().iter().filter(|one| part.has_backup(one)).map(|one| row(visit, view, one)).collect();
    let columns = [
        ("Backup", ""),
        ("Of", ""),
        ("Last backup", ""),
        ("Restore tested", ""),
        ("Restore took", ""),
        ("State", ""),
    ];
    html! {
        @if !rows.is_empty() || !matches!(part, Part::Host(_)) {
            section {
                h2 { "Backups" }
                @if rows.is_empty() { p { (prose("No host reports a backup. To set one up, add a `[[backup]]` to `cluster.toml`.")) } }
                @else { (table("Backups", "fold", &columns, &rows)) }
                @if !matches!(part, Part::All) { (visit.actions(&actions::of_backups(view, part))) }
            }
        }
    }
}
