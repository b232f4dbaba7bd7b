//! One host or one workload, with all that its page shows.

use axum::extract::{Path, Query, State};
use palisade_client::backups::BackupListing;
use serde_json::{Value, json};

use super::{Answer, Shared, Which, about, summary};
use crate::actions::{self, Action};
use crate::history::{Availability, DAY_MS, PERIODS_DAYS, now_ms};
use crate::source::Source;
use crate::view::{self, Part, View};

pub(super) async fn host(State(app): Shared, Path(name): Path<String>, Query(which): Query<Which>) -> Answer {
    about(&app, &which, |view| {
        let (report, host) = view.host(&name)?;
        let runs = report.status().workloads.iter().filter(|one| one.running_host() == Some(&name));
        let all = view.with_unprotected(report.status());
        let own = json!({ "host": present(view, all.host_named(&name)), "runs": present(view, runs.map(|one| &one.name).collect::<Vec<_>>()) });
        Ok(with_common(own, view, Part::Host(&name), actions::of_host(view, host), &app.source))
    })
}

pub(super) async fn workload(
    State(app): Shared,
    Path(name): Path<String>,
    Query(which): Query<Which>,
) -> Answer {
    about(&app, &which, |view| {
        let ((report, workload), now_ms) = (view.workload(&name)?, now_ms());
        let past = view.past(workload, now_ms);
        let periods = PERIODS_DAYS.map(|days| {
            (format!("days_{days}"), json!(Availability::of(&past, now_ms - days * DAY_MS, now_ms)))
        });
        let own = json!({
            "workload": present(view, view.with_copies(report.status()).workload_named(&name)),
            "outages": past.outages,
            "availability": Value::Object(periods.into_iter().collect()),
            "unread_journals": view.cluster.history.unread(report.status()),
        });
        Ok(with_common(own, view, Part::Workload(&name), actions::of_workload(view, workload), &app.source))
    })
}

/// A program must not take an old report for the present state.
fn present<T>(view: &View<'_>, value: T) -> Option<T> {
    (view.state != view::State::Unknown).then_some(value)
}

fn with_common(
    mut own: Value,
    view: &View<'_>,
    part: Part<'_>,
    actions: Vec<Action>,
    source: &Source,
) -> Value {
    let actions = actions
        .into_iter()
        .chain(actions::of_backups(view, part))
        .filter(|action| source.can_give(action.verb));
    let incidents = view.incidents().into_iter().filter(|one| part.has_incident(one));
    let common = [
        ("cluster", summary(view)),
        ("problems", json!(view.findings.iter().filter(|one| part.has_finding(one)).collect::<Vec<_>>())),
        ("backups", backups(view, part)),
        ("incidents", incidents.map(|one| json!({ "id": one.id, "since": one.account.started_at, "planned": one.planned, "headline": one.account.headline })).collect()),
        ("orders", actions.map(|Action { verb, about, to, .. }| json!({ "order": verb.name, "about": about, "to": to })).collect()),
    ];
    if let Some(fields) = own.as_object_mut() {
        fields.extend(common.map(|(name, value)| (name.to_owned(), value)));
    }
    own
}

pub(super) fn backups(view: &View<'_>, part: Part<'_>) -> Value {
    let all = view.backups().into_iter().filter(|backup| part.has_backup(backup));
    all.map(|backup| {
        json!({
            "name": backup.name,
            "host": backup.report.host,
            "fresh": backup.report.is_fresh(view.now),
            "age_ms": backup.report.age_ms(view.now),
            "backup": backup.save,
            "prove": backup.prove,
            "snapshots": view.cluster.notes.listings.get(backup.name).map(BackupListing::newest_first).unwrap_or_default(),
        })
    })
    .collect()
}
