//! `palisade watchdog setup`: tests each watchdog that has not passed, and then lets the cluster rely on them. Its only state is the record
//! of each host's test, so any host can go on with it.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::join_with_and;
use palisade_config::{Cluster, ConfigEditor, ConfigWithText, FencingMode, quote_toml};

use super::reset_test::WatchdogResetTest;
use crate::command::{CommandError, CommandResult, format_duration, format_table, print};
use crate::config_change::push;
use crate::config_files::{CONFIG_PATH, load_config_with_text};
use crate::host_facts::{HostFacts, gather, require_same_config};
use crate::host_watchdog::{CONTINUATION_UNIT, KERNEL_PARAMETER, WatchdogFacts, WatchdogTestResult};
use crate::hosts::{HostConnections, PROGRAM_NAME, TargetHost, from_cluster};
use crate::{remote_tasks, terminal};

/// Test the watchdog of each host in turn, which resets the host. Then add the watchdogs to the configuration.
///
/// In a running cluster, each host is drained first. This host comes last, and another host finishes the work. Run the command again to see
/// the result, or after a failure: a host that has passed is not reset again.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The hosts are virtual machines, and you promise that they are never paused or migrated.
    #[arg(long)]
    never_paused: bool,
    /// Reset the hosts without asking.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let before = load_config_with_text()?;
    let hosts = HostConnections::connect_all(from_cluster(before.cluster())?)?;
    let seen = gather(&hosts, [])?;
    require_same_config(&hosts, &seen, before.text())?;
    let is_running = is_running(&hosts, &seen)?;
    let mut text = with_watchdog(&hosts, &before, options.never_paused)?;
    if let Some(own) = test_others(&hosts, &text, is_running, options.yes)? {
        return hand_over(&hosts, own, options);
    }
    let facts = hosts.ask_all(&remote_tasks::watchdog_facts(&text))?;
    print(&results(hosts.all(), &facts));
    if let Some(margin_s) = facts.iter().filter_map(|facts| needed_margin_s(facts.last_test)).max() {
        let line = format!("margin = \"{margin_s}s\"");
        if text == before.text() {
            return Err(CommandError::failed(format!(
                "a watchdog resets its host late. Write `{line}` under [watchdog], and run `palisade push`"
            )));
        }
        text = appended(&text, &format!("{line}\n"));
    }
    if text != before.text() {
        let new = ConfigWithText::parse(&text, CONFIG_PATH)
            .map_err(|error| CommandError::usage(error.to_string()))?;
        push(
            &hosts,
            new.cluster(),
            text.as_bytes(),
            Some("every watchdog has passed its test"),
            options.yes,
        )?;
    }
    let is_enforced = is_running && before.cluster().fencing.mode == FencingMode::Enforce;
    let next = if is_enforced {
        "`palisade failback` returns the workloads that have moved"
    } else {
        "Run `palisade start` next"
    };
    print(&format!("the watchdogs are set up. {next}\n"));
    Ok(ExitCode::SUCCESS)
}

/// Whether the cluster runs. Fails if it cannot give up one host after the other.
fn is_running(hosts: &HostConnections, seen: &[HostFacts]) -> Result<bool, CommandError> {
    if hosts.ask_all(&remote_tasks::runs_pacemaker())?.contains(&true) {
        return Err(CommandError::failed(
            "Pacemaker still runs on the hosts, and a reset would crash its resources. Run `palisade start` first",
        ));
    }
    let is_running = seen.iter().any(|host| host.is_agent_running);
    match seen.iter().find(|host| host.is_agent_running != is_running) {
        Some(host) => Err(CommandError::failed(format!(
            "the agent of {} does not run. Run `systemctl start palisade` there first",
            host.name
        ))),
        None => Ok(is_running),
    }
}

/// The configuration with a `[watchdog]`. A new one is its last table.
fn with_watchdog(
    hosts: &HostConnections,
    before: &ConfigWithText,
    never_paused: bool,
) -> Result<String, CommandError> {
    match &before.cluster().watchdog {
        Some(watchdog) if watchdog.runs_while_frozen => return Ok(before.text().to_owned()),
        Some(_) => {
            return Err(CommandError::failed(format!(
                "[watchdog] in {CONFIG_PATH} has `runs_while_frozen = false`, so no failover relies on it. Remove that table, and run `palisade push` first"
            )));
        }
        None => {}
    }
    let devices = hosts.ask_all(&remote_tasks::find_watchdog(&never_paused))?;
    let Some(device) = devices.first().filter(|first| devices.iter().all(|device| device == *first)) else {
        let each: Vec<String> = hosts
            .all()
            .iter()
            .zip(&devices)
            .map(|(host, device)| format!("{} on {}", device.display(), host.name))
            .collect();
        return Err(CommandError::failed(format!(
            "the watchdog needs the same name on all hosts, but is {}. Keep the drivers of the other watchdogs from loading",
            join_with_and(&each)
        )));
    };
    Ok(with_long_grace(appended(before.text(), &watchdog_table(device, never_paused))))
}

/// Keeps a new watchdog from shortening `grace` in a file that has two links on each host, and does not say whether they are independent.
fn with_long_grace(text: String) -> String {
    // A text that is not valid is reported when the hosts read it.
    if !Cluster::parse(&text, CONFIG_PATH).is_ok_and(|cluster| cluster.assumes_independent_links) {
        return text;
    }
    let Some(mut edit) = ConfigEditor::parse(text.trim_start_matches('\u{feff}')) else { return text };
    edit.mark_links_dependent();
    edit.edited_text()
}

fn watchdog_table(device: &Path, never_paused: bool) -> String {
    format!(
        "\n# The watchdog resets a host that hangs or has lost its quorum. Run `palisade watchdog setup` again for each new host or mainboard.\n\
         [watchdog]\ndevice = {}\nruns_while_frozen = true\nrequire_test = true\n{}",
        quote_toml(&device.display().to_string()),
        if never_paused { "never_paused = true\n" } else { "" }
    )
}

fn appended(text: &str, lines: &str) -> String {
    format!("{text}{}", lines.replace('\n', if text.contains("\r\n") { "\r\n" } else { "\n" }))
}

/// Tests the other hosts that need it. Returns this host if it needs a test too.
fn test_others<'a>(
    hosts: &'a HostConnections,
    configuration: &str,
    is_running: bool,
    yes: bool,
) -> Result<Option<&'a TargetHost>, CommandError> {
    let facts = hosts.ask_all(&remote_tasks::watchdog_facts(configuration))?;
    let mut due: Vec<(&TargetHost, &WatchdogFacts)> = hosts.all().iter().zip(&facts).collect();
    if let Some((host, _)) =
        due.iter().find(|(host, facts)| facts.is_setting_up && host.ssh_destination.is_some())
    {
        return Err(CommandError::failed(format!(
            "{} is still setting up the watchdogs. `journalctl -fu {CONTINUATION_UNIT}` there shows how far it is",
            host.name
        )));
    }
    due.retain(|(_, facts)| !facts.is_ready());
    due.sort_by_key(|(host, _)| host.ssh_destination.is_none());
    if due.is_empty() {
        return Ok(None);
    }
    print(&(results(hosts.all(), &facts) + &effects(&due, is_running)));
    if !yes && !terminal::ask_for_yes("Type yes to continue: ")? {
        return Err(CommandError::failed("nothing was done"));
    }
    for (host, before) in due {
        if before.kernel_obstacle.is_some() {
            hosts.ask(host, &remote_tasks::keep_watchdog_on_reboot())?;
        }
        let reset = WatchdogResetTest { hosts, host, facts_before: before, configuration };
        match host.ssh_destination {
            None => return Ok(Some(host)),
            Some(_) if is_running => reset.run_on_member()?,
            Some(_) => reset.run_on_host_without_agent()?,
        }
        print(&format!("{}: the watchdog has passed\n", host.name));
    }
    Ok(None)
}

/// This command would not survive the reset of its own host, so another host runs it.
fn hand_over(hosts: &HostConnections, own: &TargetHost, options: &Options) -> CommandResult {
    let own = &own.name;
    let other = hosts.all().iter().find(|host| host.ssh_destination.is_some());
    let other = other.ok_or_else(|| {
        CommandError::failed(
            "the cluster has no other host to watch the test. Run `palisade check watchdog` first",
        )
    })?;
    let name = &other.name;
    let mut words = vec![
        "systemd-run",
        "--quiet",
        "--collect",
        "--unit",
        CONTINUATION_UNIT,
        PROGRAM_NAME,
        "watchdog",
        "setup",
        "--yes",
    ];
    if options.never_paused {
        words.push("--never-paused");
    }
    // The unit has neither the operator's login nor an ssh agent.
    let as_unit = |words: &[&str], input: &[u8]| {
        hosts.run(other, &[&["env", "-u", "SUDO_USER", "-u", "SSH_AUTH_SOCK"], words].concat(), input)
    };
    remote_tasks::reach_hosts().run_with(as_unit).and_then(|()| hosts.run(other, &words, b"")).map_err(|why| {
        CommandError::failed(format!("only {own} is left, but {name} cannot test it by itself ({why}). Log in to {name}, and run the same command there"))
    })?;
    print(&format!(
        "{name} now tests {own}, which ends your session. When {own} is back, run the same command again to see the result\n\
         If nothing happens, see `journalctl -u {CONTINUATION_UNIT}` on {name}\n"
    ));
    Ok(ExitCode::SUCCESS)
}

/// What the operator agrees to.
fn effects(due: &[(&TargetHost, &WatchdogFacts)], is_running: bool) -> String {
    let names: Vec<&str> = due.iter().map(|(host, _)| host.name.as_str()).collect();
    let mut text =
        format!("One after the other, these hosts are reset without a shutdown: {}\n", names.join(", "));
    if is_running {
        text += "The workloads of each host move away first.\n";
    }
    if due.iter().any(|(_, facts)| facts.kernel_obstacle.is_some()) {
        text += &format!("{KERNEL_PARAMETER} is added to the kernel's command line.\n");
    }
    text
}

fn needed_margin_s(test: WatchdogTestResult) -> Option<u64> {
    match test {
        WatchdogTestResult::HostWasReset { needs_margin_s, .. } => needs_margin_s,
        WatchdogTestResult::NotTested | WatchdogTestResult::Failed => None,
    }
}

fn results(hosts: &[TargetHost], facts: &[WatchdogFacts]) -> String {
    let mut rows = vec![vec!["HOST".to_owned(), "WATCHDOG".to_owned()]];
    for (host, facts) in hosts.iter().zip(facts) {
        let result = match facts.last_test {
            WatchdogTestResult::NotTested => "not tested".to_owned(),
            WatchdogTestResult::Failed => "FAILED its last test".to_owned(),
            WatchdogTestResult::HostWasReset { after_ms, .. } => {
                format!("reset the host after {}", format_duration(after_ms))
            }
        };
        rows.push(vec![host.name.clone(), result]);
    }
    format_table(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_watchdog_shortens_grace_only_if_the_file_asks_for_it() {
        for (choice, grace_ms) in [("", 63_000), ("independent_links = true\n", 3_000)] {
            let mut text = format!(
                "[cluster]\nname = \"x\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n[timing]\nfence_delay = \"10s\"\n{choice}"
            );
            for id in 1..=3 {
                text += &format!(
                    "[[host]]\nid = {id}\nname = \"h{id}\"\nmachine = \"0000000{id}-0000-0000-0000-000000000001\"\n\
                     links = [\"10.0.0.{id}:7411\", \"10.0.1.{id}:7411\"]\n"
                );
            }
            let text = with_long_grace(text + &watchdog_table(Path::new("/dev/watchdog0"), false));
            let cluster = Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}"));
            assert_eq!(cluster.timing.quorum_loss_grace.0, grace_ms, "{text}");
        }
    }
}
