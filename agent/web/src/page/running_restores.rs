//! Renders the restores of backups that are in progress, each with a progress bar.

use maud::{Html, html};
use palisade_client::running_restores::{self, RunningRestore};

use super::widgets::{capitalize, progress_bar, state_label, value_with_freshness};
use crate::orders::ByteProgress;
use crate::view::{ClusterView, HealthState, ViewScope};

/// Renders the restores in `scope`, or nothing if there are none.
pub(super) fn section(view: &ClusterView<'_>, scope: ViewScope<'_>) -> Html {
    let mut restores =
        view.deciding_report.map(|report| running_restores::in_cluster(report.status())).unwrap_or_default();
    restores.retain(|restore| scope.contains([&restore.host], restore.workload.as_ref()));
    let is_fresh = view.is_fresh();
    html! {
        @if !restores.is_empty() {
            section #restores {
                h2 { "Restores" }
                ul.list {
                    @for restore in &restores {
                        li { (capitalize(&restore.title())) ": " (value_with_freshness(is_fresh, &restore_progress(restore))) }
                    }
                }
            }
        }
    }
}

fn restore_progress(restore: &RunningRestore) -> Html {
    let progress = &restore.progress;
    html! {
        @if let Some(trouble) = &restore.trouble { (state_label(HealthState::Alarm, trouble.predicate())) " " }
        (progress.step) " "
        @if progress.total_bytes > 0 {
            (progress_bar(ByteProgress::from_job(progress)))
        } @else if restore.trouble.is_none() {
            progress aria-label="Progress" {}
        }
    }
}
