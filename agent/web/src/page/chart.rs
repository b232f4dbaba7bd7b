//! The outages of a workload over some days, as bars. Seconds and hours must both be seen, so each line is 60 times the one below it.

use std::time::Duration;

use maud::{Markup, html};
use palisade_client::duration::format_whole_duration;
use palisade_client::format_duration;
use palisade_journal::incident::outages::OutageHistory;

use super::rfc3339;
use crate::history::{Availability, DAY_MS, PERIODS_DAYS};

/// A longer period has a bar for each week.
const DAYS_MAX: i64 = 60;
/// The width of a day or a week, and the height of the chart.
const WIDTH: i64 = 10;
const HEIGHT: f64 = 100.0;

pub(super) fn outage_chart(past: &OutageHistory, days: i64, now_ms: i64) -> Markup {
    let whole = Availability::for_period(past, now_ms - days * DAY_MS, now_ms);
    let step_ms = if days > DAYS_MAX { 7 * DAY_MS } else { DAY_MS };
    // The last bar ends with this day, in UTC.
    let (count, end_ms) = ((days * DAY_MS + step_ms - 1) / step_ms, (now_ms / DAY_MS + 1) * DAY_MS);
    let begin_ms = |at: i64| end_ms - (count - at) * step_ms;
    let words = words(&whole, days);
    html! {
        h2 {
            "Last " (days) " days "
            small {
                @match whole.percent {
                    Some(percent) if whole.observed_ms == days * DAY_MS => { (percent) " % available" }
                    Some(percent) if whole.observed_ms >= DAY_MS => { (percent) " % available in the " (format_whole_duration(whole.observed_ms.unsigned_abs())) " on record" }
                    Some(_) | None => { "less than a day on record" }
                }
            }
        }
        div.chart {
            div aria-hidden="true" { @for line in ["1 h", "1 min", "1 s"] { span { (line) } } }
            svg role="img" aria-label=(words) viewBox={ "0 0 " (count * WIDTH) " " (HEIGHT) } preserveAspectRatio="none" {
                @for at in 0..count {
                    @let one = Availability::for_period(past, begin_ms(at), begin_ms(at + 1).min(now_ms));
                    @if one.observed_ms > 0 { rect.known x=(at * WIDTH) width=(WIDTH) height=(HEIGHT) {} }
                    (bar("down", at * WIDTH + 1, 5, one.down_ms, &format!("{}: down for", day(begin_ms(at)))))
                    (bar("plan", at * WIDTH + 6, 3, one.planned_down_ms, &format!("{}: stopped as planned for", day(begin_ms(at)))))
                }
                @for y in [25, 50, 75, 100] { line x2=(count * WIDTH) y1=(y) y2=(y) {} }
            }
            p aria-hidden="true" { span { (day(begin_ms(0))) } span { "today, by UTC" } }
        }
        p { (words) }
    }
}

/// The last days in a line: grey where nothing is on record, and red for each day with an outage.
pub(super) fn outage_strip(past: &OutageHistory, now_ms: i64) -> Markup {
    let [days, _] = PERIODS_DAYS;
    let since = |day: i64, until: i64| {
        Availability::for_period(past, now_ms - (days - day) * DAY_MS, now_ms - (days - until) * DAY_MS)
    };
    let Availability { observed_ms: known_ms, down_ms, .. } = since(0, days);
    let known_days = (known_ms + DAY_MS - 1) / DAY_MS;
    html! {
        svg.strip viewBox={ "0 0 " (days) " 1" } preserveAspectRatio="none" aria-hidden="true" {
            rect x=(days - known_days) width=(known_days) height="1" {}
            @for day in (0..days).filter(|day| down_ms > 0 && since(*day, day + 1).down_ms > 0) { rect.down x=(day) width="1" height="1" {} }
        }
        " "
        @if known_ms == 0 { "no record" }
        @else if down_ms > 0 { (format_whole_duration(down_ms.unsigned_abs().max(1000))) " down" }
        @else { "no outage" @if known_days < days { " in " (format_whole_duration(known_ms.unsigned_abs())) } }
    }
}

fn bar(class: &str, x: i64, width: i64, ms: i64, words: &str) -> Markup {
    let lines = 1.0 + Duration::from_millis(ms.unsigned_abs()).as_secs_f64().log(60.0);
    let height = (lines * HEIGHT / 4.0).clamp(4.0, HEIGHT).round();
    html! { @if ms > 0 { rect class=(class) x=(x) y=(HEIGHT - height) width=(width) height=(height) { title { (words) " " (format_duration(ms.unsigned_abs())) } } } }
}

fn day(time_ms: i64) -> String {
    rfc3339(time_ms.unsigned_abs()).unwrap_or_default().chars().take(10).collect()
}

fn words(
    Availability {
        observed_ms: known_ms,
        down_ms,
        planned_down_ms: planned_ms,
        unplanned_outages: outages,
        ..
    }: &Availability,
    days: i64,
) -> String {
    let length = |ms: &i64| format_duration(ms.unsigned_abs());
    let mut words = match outages {
        _ if *known_ms == 0 => return "The audit logs do not show that the workload has run.".to_owned(),
        0 => "No outage.".to_owned(),
        1 => format!("1 outage of {}.", length(down_ms)),
        many => format!("{many} outages of {} together.", length(down_ms)),
    };
    if *planned_ms > 0 {
        words += &format!(" Planned interruptions of {} (thin bars) do not count.", length(planned_ms));
    }
    if *known_ms < days * DAY_MS {
        words += &format!(" The audit logs cover the last {} (shaded).", length(known_ms));
    }
    words
}
