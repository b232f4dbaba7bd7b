//! Draws the outages of a workload as SVG bar charts.
//!
//! The vertical scale is logarithmic, so that outages of seconds and of hours are both visible. Each grid
//! line stands for 60 times as long as the line below it.

use std::time::Duration;

use maud::{Html, html};
use palisade_client::duration::format_whole_duration;
use palisade_client::format_duration;
use palisade_journal::incident::outages::OutageHistory;

use super::rfc3339;
use crate::history::{Availability, DAY_MS, PERIODS_DAYS};

/// Longer periods are drawn with one slot per week instead of one per day.
const MAX_DAYS_WITH_DAILY_BARS: i64 = 60;
/// The width of one day or week, in SVG units.
const SLOT_WIDTH: i64 = 10;
const CHART_HEIGHT: f64 = 100.0;

/// Renders the chart of the last `days` days, with a heading and a summary.
pub(super) fn outage_chart(history: &OutageHistory, days: i64, now_ms: i64) -> Html {
    let total = Availability::for_period(history, now_ms - days * DAY_MS, now_ms);
    let description = describe_availability(&total, days);

    let slot_ms = if days > MAX_DAYS_WITH_DAILY_BARS { 7 * DAY_MS } else { DAY_MS };
    let slot_count = (days * DAY_MS + slot_ms - 1) / slot_ms;
    // The last slot ends at the next midnight in UTC.
    let end_ms = (now_ms / DAY_MS + 1) * DAY_MS;
    let slot_start_ms = |slot: i64| end_ms - (slot_count - slot) * slot_ms;

    html! {
        h2 {
            "Last " (days) " days "
            small {
                @match total.percent {
                    Some(percent) if total.observed_ms == days * DAY_MS => { (percent) " % available" }
                    Some(percent) if total.observed_ms >= DAY_MS => {
                        (percent) " % available in the " (format_whole_duration(total.observed_ms.unsigned_abs())) " on record"
                    }
                    Some(_) | None => { "less than a day on record" }
                }
            }
        }
        div.chart {
            div aria-hidden="true" { @for line in ["1 h", "1 min", "1 s"] { span { (line) } } }
            svg role="img" aria-label=(description)
                viewBox={ "0 0 " (slot_count * SLOT_WIDTH) " " (CHART_HEIGHT) } preserveAspectRatio="none" {
                @for slot in 0..slot_count {
                    @let start_ms = slot_start_ms(slot);
                    @let left = slot * SLOT_WIDTH;
                    @let availability = Availability::for_period(history, start_ms, slot_start_ms(slot + 1).min(now_ms));
                    @if availability.observed_ms > 0 { rect.known x=(left) width=(SLOT_WIDTH) height=(CHART_HEIGHT) {} }
                    // A wide bar for unplanned downtime, and a thin one for planned downtime.
                    (bar("down", left + 1, 5, availability.down_ms, &format!("{}: down for", format_date(start_ms))))
                    (bar("plan", left + 6, 3, availability.planned_down_ms, &format!("{}: planned downtime of", format_date(start_ms))))
                }
                @for y in [25, 50, 75, 100] { line x2=(slot_count * SLOT_WIDTH) y1=(y) y2=(y) {} }
            }
            p aria-hidden="true" { span { (format_date(slot_start_ms(0))) } span { "today (UTC)" } }
        }
        p { (description) }
    }
}

/// Renders the last 30 days as a small strip. Days without records are grey, and days with an outage are red.
pub(super) fn outage_strip(history: &OutageHistory, now_ms: i64) -> Html {
    let [days, _] = PERIODS_DAYS;
    let day_start_ms = |day: i64| now_ms - (days - day) * DAY_MS;
    let Availability { observed_ms, down_ms, .. } =
        Availability::for_period(history, day_start_ms(0), now_ms);
    let observed_days = (observed_ms + DAY_MS - 1) / DAY_MS;
    let had_outage = |day: &i64| {
        down_ms > 0
            && Availability::for_period(history, day_start_ms(*day), day_start_ms(day + 1)).down_ms > 0
    };
    html! {
        svg.strip viewBox={ "0 0 " (days) " 1" } preserveAspectRatio="none" aria-hidden="true" {
            rect x=(days - observed_days) width=(observed_days) height="1" {}
            @for day in (0..days).filter(had_outage) { rect.down x=(day) width="1" height="1" {} }
        }
        " "
        @if observed_ms == 0 { "no data" }
        @else if down_ms > 0 { (format_whole_duration(down_ms.unsigned_abs().max(1000))) " down" }
        @else { "no outage" @if observed_days < days { " in " (format_whole_duration(observed_ms.unsigned_abs())) } }
    }
}

/// Renders one bar with a tooltip, or nothing if `duration_ms` is zero.
fn bar(class: &str, x: i64, width: i64, duration_ms: i64, tooltip_prefix: &str) -> Html {
    // The chart is four grid lines high, and one second reaches the first line.
    let grid_lines = 1.0 + Duration::from_millis(duration_ms.unsigned_abs()).as_secs_f64().log(60.0);
    let height = (grid_lines * CHART_HEIGHT / 4.0).clamp(4.0, CHART_HEIGHT).round();
    html! {
        @if duration_ms > 0 {
            rect class=(class) x=(x) y=(CHART_HEIGHT - height) width=(width) height=(height) {
                title { (tooltip_prefix) " " (format_duration(duration_ms.unsigned_abs())) }
            }
        }
    }
}

/// Formats a Unix time as `YYYY-MM-DD`.
fn format_date(time_ms: i64) -> String {
    rfc3339(time_ms.unsigned_abs()).unwrap_or_default().chars().take(10).collect()
}

fn describe_availability(availability: &Availability, days: i64) -> String {
    let Availability { observed_ms, down_ms, planned_down_ms, unplanned_outages, .. } = *availability;
    if observed_ms == 0 {
        return "The audit logs have no record of this workload running.".to_owned();
    }
    let format_ms = |ms: i64| format_duration(ms.unsigned_abs());
    let mut description = match unplanned_outages {
        0 => "No outages.".to_owned(),
        1 => format!("1 outage of {}.", format_ms(down_ms)),
        count => format!("{count} outages, {} in total.", format_ms(down_ms)),
    };
    if planned_down_ms > 0 {
        description +=
            &format!(" Planned downtime of {} (thin bars) is not counted.", format_ms(planned_down_ms));
    }
    if observed_ms < days * DAY_MS {
        description += &format!(" The audit logs cover the last {} (shaded).", format_ms(observed_ms));
    }
    description
}
