//! `palisade notify list`: prints the recent notifications, with their problems and the delivery result for
//! each channel.

use std::process::ExitCode;

use clap::Args;
use palisade_client::time::{format_utc_ms, now_ms};
use palisade_jobs::notify;

use crate::command::{CommandError, CommandResult, print};

/// List recent notifications, and each channel's response.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let notices = notify::read_all_notices()?;
    if options.json {
        print(&format!("{}\n", serde_json::to_string(&notices.all).map_err(CommandError::invalid_response)?));
        return Ok(ExitCode::SUCCESS);
    }

    if let Some(mute) = notices.mute_at(now_ms()) {
        print(&format!("MUTED until {} by {}\n", format_utc_ms(mute.until_ms), mute.operator_and_reason));
    }
    if notices.all.is_empty() {
        print("no notifications have been sent yet\n");
    }
    for notice in &notices.all {
        let acknowledgement = notice
            .acknowledged_by
            .as_ref()
            .map(|(operator, _)| format!(", acknowledged by {operator}"))
            .unwrap_or_default();
        let kind = if notice.is_one_off_message {
            "message"
        } else if notice.is_open() {
            "open incident"
        } else {
            "resolved incident"
        };
        print(&format!(
            "{kind} {}, since {}{acknowledgement}\n",
            notice.label(),
            format_utc_ms(notice.began_ms)
        ));
        for problem in &notice.problems {
            print(&format!(
                "  {}: {}{}\n",
                problem.event,
                problem.description,
                if problem.is_over && !notice.is_one_off_message { " (resolved)" } else { "" }
            ));
        }
        if notice.unlisted_problem_count > 0 {
            print(&format!("  further problems that are not listed: {}\n", notice.unlisted_problem_count));
        }
        for (channel, delivery) in &notice.deliveries {
            let result = if delivery.has_failed { "NOT SENT" } else { "sent" };
            print(&format!(
                "  channel {channel}: {} delivered. Last attempt: {result} at {}: {}\n",
                delivery.delivered_count,
                format_utc_ms(delivery.last_attempt_ms),
                delivery.answer
            ));
        }
    }
    Ok(ExitCode::SUCCESS)
}
