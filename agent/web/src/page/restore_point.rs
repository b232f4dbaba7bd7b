//! The question to which time a plan restores. It comes before the page that confirms the order, which shows the time as it was understood.

use std::time::SystemTime;

use maud::{Markup, html};
use palisade_client::RestorePoint;
use palisade_client::backups::{BackupListing, ListedBackup};
use palisade_client::plans::{PlanRun, QuestionId};
use palisade_client::time::restore_point;
use palisade_config::OrderKind;

use super::PageRequest;
use super::time::date_time_from_ms;
use super::widgets::{prose_with_commands, table, text_markup};
use crate::restore;
use crate::view::ClusterView;

/// So many of the newest backups are shown at once.
const SHOWN_MAX: usize = 8;

/// Whether this order about a plan should say which data to restore.
pub(super) fn is_required(view: &ClusterView<'_>, verb: OrderKind, plan: &str) -> bool {
    (verb == OrderKind::PlanRun && view.plan(plan).is_ok_and(|plan| plan.asks_restore_time))
        || (verb == OrderKind::PlanNext
            && view.cluster.notes.plan_runs.get(plan).is_some_and(PlanRun::asks_restore_time))
}

/// The operator's answer. The error is empty if there is no answer yet.
pub(super) fn parse(typed: &str) -> Result<RestorePoint, String> {
    if typed.is_empty() {
        Err(String::new())
    } else {
        restore_point::parse_user_input(typed, SystemTime::now())
    }
}

/// Without a WAL, a time means the last backup before it. The order names that backup's own time, also for `newest`, so that it
/// restores the backup that the page has shown.
pub(super) fn exact_backup_time(view: &ClusterView<'_>, plan: &str, typed: &str) -> Option<String> {
    let point = parse(typed).ok().filter(|point| point.snapshot().is_none())?;
    let plan = restore::restore_plan(view, plan, &point).filter(|plan| plan.wal_replay.is_none())?;
    Some(palisade_client::time::format_utc(plan.backup_time))
}

fn choices(title: &str, backups: &[&ListedBackup]) -> Markup {
    let row =
        |ListedBackup { id, time_ms, is_restore_tested: proven, has_shrunk: shrunk }: &&ListedBackup| {
            vec![
                html! { (date_time_from_ms(*time_ms)) @if *shrunk { ", much smaller than before" } },
                text_markup(if *proven { "yes" } else { "no" }),
                html! { button name="at" value={ (RestorePoint::SNAPSHOT_PREFIX) " " (id) } { "Choose " (id) } },
            ]
        };
    table(
        title,
        "fold",
        &[("Made", ""), ("Restore tested", ""), ("Snapshot", "")],
        &backups.iter().map(row).collect::<Vec<_>>(),
    )
}

/// The title and the form. `order` is the order with its plan, and `fault` says why `typed` is not valid.
pub(super) fn form(
    visit: &PageRequest,
    view: &ClusterView<'_>,
    order: &str,
    plan: &str,
    question: Option<QuestionId>,
    typed: &str,
    fault: &str,
) -> (String, Markup) {
    let title = match restore::backup_name(plan) {
        Some(backup) => format!("To which time should {backup} be restored?"),
        None => format!("To which time should plan {plan} restore the data?"),
    };
    let hidden = html! {
        @if let Some(cluster) = &visit.cluster { input type="hidden" name="cluster" value=(cluster); }
        input type="hidden" name="order" value=(order);
        @if let Some(question) = question { input type="hidden" name="question" value=(question); }
    };
    let backups = restore::backup_listing(view, plan).map(BackupListing::newest_first).unwrap_or_default();
    let (newest, older) = backups.split_at(backups.len().min(SHOWN_MAX));
    let main = html! {
        section.verdict {
            h1 { (title) }
            p { "Choose a time before the damage. The newest data also has the last mistake, such as a DELETE. Nothing changes before you confirm it on the next page." }
        }
        div.grid {
            form method="get" action=(visit.address.link_to("/orders/new")) {
                (hidden)
                label for="at" { "Time" }
                p.hint #hint {
                    (prose_with_commands("Such as `2026-12-24 14:30 UTC` or `10 min ago`. "))
                    span #zone { "A time without a zone is in the zone of this server. " }
                    (prose_with_commands("You can also write `newest`, or `snapshot ID`."))
                }
                @if !fault.is_empty() { (super::order_form::rejection_notice(fault)) }
                input #at name="at" value=(typed) required autofocus maxlength=(restore_point::INPUT_BYTES_MAX) autocomplete="off"
                    aria-invalid=[(!fault.is_empty()).then_some("true")] aria-describedby={ "hint" @if !fault.is_empty() { " fault" } };
                div.act { button { "Continue" } " " a href=(visit.link("/")) { "Do nothing" } }
            }
            @if !backups.is_empty() {
                form method="get" action=(visit.address.link_to("/orders/new")) {
                    (hidden)
                    h2 { "Or choose a backup" }
                    (choices("Backups", newest))
                    @if !older.is_empty() { details { summary { (older.len()) " older ones" } (choices("Older backups", older)) } }
                }
            }
        }
    };
    (title, main)
}
