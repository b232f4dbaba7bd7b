//! The form that asks for a *restore point*: the time or the snapshot to which a plan (a runbook) restores
//! data.
//!
//! The form comes before the confirmation page, which then shows how the input was interpreted.

use std::time::SystemTime;

use maud::{Html, html};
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

/// The number of backups that are shown. Older ones are listed in a collapsed table.
const MAX_VISIBLE_BACKUPS: usize = 8;

/// Whether an order of this kind about `plan` needs a restore point.
pub(super) fn is_required(view: &ClusterView<'_>, kind: OrderKind, plan: &str) -> bool {
    if kind == OrderKind::PlanRun {
        view.plan(plan).is_ok_and(|plan| plan.asks_restore_time)
    } else if kind == OrderKind::PlanNext {
        view.cluster.notes.plan_runs.get(plan).is_some_and(PlanRun::asks_restore_time)
    } else {
        false
    }
}

pub(super) enum InputError {
    /// The operator has not entered anything yet.
    Missing,
    Invalid(String),
}

pub(super) fn parse(input_text: &str) -> Result<RestorePoint, InputError> {
    if input_text.is_empty() {
        return Err(InputError::Missing);
    }
    restore_point::parse_user_input(input_text, SystemTime::now()).map_err(InputError::Invalid)
}

/// Returns the time of the backup that `input_text` selects, unless it names a snapshot or the restore will
/// replay a write-ahead log.
///
/// Without such a log, a time or `newest` selects the last backup up to that point. The order uses that
/// backup's exact time, so that it restores the backup that the page showed even if a newer one is made in
/// the meantime.
pub(super) fn exact_backup_time(view: &ClusterView<'_>, plan: &str, input_text: &str) -> Option<String> {
    let point = parse(input_text).ok().filter(|point| point.snapshot().is_none())?;
    let restore = restore::restore_plan(view, plan, &point).filter(|restore| restore.wal_replay.is_none())?;
    Some(palisade_client::time::format_utc(restore.backup_time))
}

/// Renders a table of backups, each with a button that chooses it.
fn backup_choices(title: &str, backups: &[&ListedBackup]) -> Html {
    let row = |backup: &&ListedBackup| {
        let id = &backup.id;
        vec![
            html! { (date_time_from_ms(backup.time_ms)) @if backup.has_shrunk { ", much smaller than before" } },
            text_markup(if backup.is_restore_tested { "yes" } else { "no" }),
            html! { button name="at" value={ (RestorePoint::SNAPSHOT_PREFIX) " " (id) } { "Choose " (id) } },
        ]
    };
    let rows: Vec<_> = backups.iter().map(row).collect();
    table(title, &["Created", "Restore tested", "Snapshot"], &rows)
}

/// Returns the title and the content of the form.
///
/// `order` is the query parameter of that name, which the form passes on to the confirmation page. `error` is
/// the result of parsing `input_text`.
pub(super) fn form(
    request: &PageRequest,
    view: &ClusterView<'_>,
    order: &str,
    plan: &str,
    question: Option<QuestionId>,
    input_text: &str,
    error: &InputError,
) -> (String, Html) {
    let error_message = match error {
        InputError::Missing => None,
        InputError::Invalid(message) => Some(message),
    };
    let title = match restore::backup_name(plan) {
        Some(backup) => format!("To which time should {backup} be restored?"),
        None => format!("To which time should plan {plan} restore the data?"),
    };
    let hidden_fields = html! {
        @if let Some(cluster) = &request.cluster { input type="hidden" name="cluster" value=(cluster); }
        input type="hidden" name="order" value=(order);
        @if let Some(question) = question { input type="hidden" name="question" value=(question); }
    };
    let backups = restore::backup_listing(view, plan).map(BackupListing::newest_first).unwrap_or_default();
    let (newest, older) = backups.split_at(backups.len().min(MAX_VISIBLE_BACKUPS));
    let main = html! {
        section.verdict {
            h1 { (title) }
            p { "Choose a time before the damage occurred. The newest data may already contain the mistake, such as a DELETE. Nothing changes until you confirm on the next page." }
        }
        div.grid {
            form method="get" action=(request.address.link_to("/orders/new")) {
                (hidden_fields)
                label for="at" { "Time" }
                p.hint #hint {
                    (prose_with_commands("For example, `2026-12-24 14:30 UTC` or `10 min ago`. "))
                    span #zone { "A time without a zone is taken as this server's local time. " }
                    (prose_with_commands("You can also enter `newest`, or `snapshot ID`."))
                }
                @if let Some(message) = error_message { (super::order_form::rejection_notice(message)) }
                input #at name="at" value=(input_text) required autofocus maxlength=(restore_point::INPUT_BYTES_MAX) autocomplete="off"
                    aria-invalid=[error_message.is_some().then_some("true")]
                    aria-describedby={ "hint" @if error_message.is_some() { " fault" } };
                div.act { button { "Continue" } " " a href=(request.link("/")) { "Cancel" } }
            }
            @if !backups.is_empty() {
                form method="get" action=(request.address.link_to("/orders/new")) {
                    (hidden_fields)
                    h2 { "Or choose a backup" }
                    (backup_choices("Backups", newest))
                    @if !older.is_empty() {
                        details { summary { (older.len()) " older" } (backup_choices("Older backups", older)) }
                    }
                }
            }
        }
    };
    (title, main)
}
