//! `palisade watchdog setup`: tests the hardware watchdog of each host, and then adds the watchdogs to the
//! configuration.
//!
//! The cluster can fail over without a fence device if it knows that a lost host's watchdog has reset that
//! host. Each watchdog is therefore tested with a real reset first. The command keeps no state apart from the
//! test result that each host stores, so any host can continue an interrupted setup.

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

/// Test each host's watchdog by resetting the host, then add the watchdogs to the configuration.
///
/// In a running cluster, each host is drained first. This host is tested last, and another host finishes the
/// setup. Run the command again to see the result, or to continue after a failure. Hosts that have passed are
/// not reset again.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The hosts are VMs, and you guarantee that they are never paused or migrated.
    #[arg(long)]
    never_paused: bool,
    /// Reset the hosts without asking.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let current_config = load_config_with_text()?;
    let hosts = HostConnections::connect_all(from_cluster(current_config.cluster())?)?;
    let host_facts = gather(&hosts, [])?;
    require_same_config(&hosts, &host_facts, current_config.text())?;
    let is_cluster_running = check_cluster_state(&hosts, &host_facts)?;

    let mut text = config_with_watchdog(&hosts, &current_config, options.never_paused)?;
    if let Some(local_host) = test_remote_hosts(&hosts, &text, is_cluster_running, options.yes)? {
        return continue_on_other_host(&hosts, local_host, options);
    }
    let facts = hosts.ask_all(&remote_tasks::watchdog_facts(&text))?;
    print(&format_results(hosts.all(), &facts));
    if let Some(margin_s) = facts.iter().filter_map(|facts| needed_margin_s(facts.last_test)).max() {
        let line = format!("margin = \"{margin_s}s\"");
        if text == current_config.text() {
            return Err(CommandError::failed(format!(
                "a watchdog resets its host too late. Set `{line}` under [watchdog], and run `palisade push`"
            )));
        }
        text = append_lines(&text, &format!("{line}\n"));
    }

    if text != current_config.text() {
        let new_config = ConfigWithText::parse(&text, CONFIG_PATH)
            .map_err(|error| CommandError::usage(error.to_string()))?;
        push(
            &hosts,
            new_config.cluster(),
            text.as_bytes(),
            Some("every watchdog has passed its test"),
            options.yes,
        )?;
    }

    let is_enforced = is_cluster_running && current_config.cluster().fencing.mode == FencingMode::Enforce;
    let next_step = if is_enforced {
        "To move the workloads back, run `palisade failback`"
    } else {
        "Run `palisade start` next"
    };
    print(&format!("the watchdogs are set up. {next_step}\n"));
    Ok(ExitCode::SUCCESS)
}

/// Returns whether the cluster is running. Fails if Pacemaker still runs, or if the agent runs on only some
/// hosts.
fn check_cluster_state(hosts: &HostConnections, host_facts: &[HostFacts]) -> Result<bool, CommandError> {
    if hosts.ask_all(&remote_tasks::runs_pacemaker())?.contains(&true) {
        return Err(CommandError::failed(
            "Pacemaker still runs on the hosts, and a reset would crash its resources. Run `palisade start` first",
        ));
    }
    let is_cluster_running = host_facts.iter().any(|host| host.is_agent_running);
    match host_facts.iter().find(|host| host.is_agent_running != is_cluster_running) {
        Some(host) => Err(CommandError::failed(format!(
            "the agent on {} is not running. Run `systemctl start palisade` there first",
            host.name
        ))),
        None => Ok(is_cluster_running),
    }
}

/// Returns the text of the configuration with a `[watchdog]` table. A new table is put at the end, so that
/// settings can be appended to it.
fn config_with_watchdog(
    hosts: &HostConnections,
    current_config: &ConfigWithText,
    never_paused: bool,
) -> Result<String, CommandError> {
    match &current_config.cluster().watchdog {
        Some(watchdog) if watchdog.runs_while_frozen => return Ok(current_config.text().to_owned()),
        Some(_) => {
            return Err(CommandError::failed(format!(
                "[watchdog] in {CONFIG_PATH} has `runs_while_frozen = false`, so no failover relies on it. Remove that table, and run `palisade push` first"
            )));
        }
        None => {}
    }

    let devices = hosts.ask_all(&remote_tasks::find_watchdog(&never_paused))?;
    let Some(device) = devices.first().filter(|first| devices.iter().all(|device| device == *first)) else {
        let devices_by_host: Vec<String> = hosts
            .all()
            .iter()
            .zip(&devices)
            .map(|(host, device)| format!("{} on {}", device.display(), host.name))
            .collect();
        return Err(CommandError::failed(format!(
            "the watchdog needs the same name on all hosts, but is {}. Keep the drivers of the other watchdogs from loading",
            join_with_and(&devices_by_host)
        )));
    };
    Ok(preserve_grace_period(append_lines(current_config.text(), &watchdog_table(device, never_paused))))
}

/// Adds `independent_links = false` if the new watchdog would otherwise shorten `grace`.
///
/// `grace` is the time for which workloads survive without a quorum. With a watchdog and two links per host,
/// it defaults to a few seconds. That is only appropriate if no single switch carries both links, which the
/// operator has not confirmed if the file lacks the setting `independent_links`.
fn preserve_grace_period(text: String) -> String {
    // An invalid configuration is returned unchanged. The hosts report the error when they parse it.
    if !Cluster::parse(&text, CONFIG_PATH).is_ok_and(|cluster| cluster.assumes_independent_links) {
        return text;
    }
    let Some(mut edit) = ConfigEditor::parse(text.trim_start_matches('\u{feff}')) else { return text };
    edit.mark_links_dependent();
    edit.edited_text()
}

fn watchdog_table(device: &Path, never_paused: bool) -> String {
    format!(
        "\n# The watchdog resets a host that hangs or has lost quorum. Run `palisade watchdog setup` again for each new host or mainboard.\n\
         [watchdog]\ndevice = {}\nruns_while_frozen = true\nrequire_test = true\n{}",
        quote_toml(&device.display().to_string()),
        if never_paused { "never_paused = true\n" } else { "" }
    )
}

/// Appends `lines`, using the line endings of `text`.
fn append_lines(text: &str, lines: &str) -> String {
    format!("{text}{}", lines.replace('\n', if text.contains("\r\n") { "\r\n" } else { "\n" }))
}

/// Tests each other host that has not passed yet. This host cannot observe its own reset, so if it still
/// needs a test, it is returned for another host to test.
fn test_remote_hosts<'a>(
    hosts: &'a HostConnections,
    configuration: &str,
    is_cluster_running: bool,
    yes: bool,
) -> Result<Option<&'a TargetHost>, CommandError> {
    let facts = hosts.ask_all(&remote_tasks::watchdog_facts(configuration))?;
    let mut hosts_to_test: Vec<(&TargetHost, &WatchdogFacts)> = hosts.all().iter().zip(&facts).collect();
    if let Some((host, _)) =
        hosts_to_test.iter().find(|(host, facts)| facts.is_setting_up && host.ssh_destination.is_some())
    {
        return Err(CommandError::failed(format!(
            "{} is still setting up the watchdogs. To see its progress, run `journalctl -fu {CONTINUATION_UNIT}` there",
            host.name
        )));
    }
    hosts_to_test.retain(|(_, facts)| !facts.is_ready());
    // This host comes last.
    hosts_to_test.sort_by_key(|(host, _)| host.ssh_destination.is_none());
    if hosts_to_test.is_empty() {
        return Ok(None);
    }

    print(&(format_results(hosts.all(), &facts) + &describe_resets(&hosts_to_test, is_cluster_running)));
    if !yes && !terminal::ask_for_yes("Type yes to continue: ")? {
        return Err(CommandError::failed("nothing was done"));
    }
    for (host, facts_before) in hosts_to_test {
        if facts_before.kernel_obstacle.is_some() {
            hosts.ask(host, &remote_tasks::keep_watchdog_on_reboot())?;
        }
        let reset = WatchdogResetTest { hosts, host, facts_before, configuration };
        match host.ssh_destination {
            None => return Ok(Some(host)),
            Some(_) if is_cluster_running => reset.run_on_member()?,
            Some(_) => reset.run_on_host_without_agent()?,
        }
        print(&format!("{}: the watchdog has passed\n", host.name));
    }
    Ok(None)
}

/// Starts the same command in a transient systemd unit on another host, because this process would not
/// survive the reset of its own host.
fn continue_on_other_host(
    hosts: &HostConnections,
    local_host: &TargetHost,
    options: &Options,
) -> CommandResult {
    let local_host = &local_host.name;
    let other = hosts.all().iter().find(|host| host.ssh_destination.is_some());
    let other = other.ok_or_else(|| {
        CommandError::failed(
            "the cluster has no other host to watch the test. Run `palisade check watchdog` first",
        )
    })?;
    let name = &other.name;
    let mut argv = vec![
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
        argv.push("--never-paused");
    }

    // The unit will have neither the operator's login nor an ssh agent. Check first that the other host can
    // reach all hosts without them.
    let run_without_login = |argv: &[&str], input: &[u8]| {
        hosts.run(other, &[&["env", "-u", "SUDO_USER", "-u", "SSH_AUTH_SOCK"], argv].concat(), input)
    };
    remote_tasks::reach_hosts().run_with(run_without_login).and_then(|()| hosts.run(other, &argv, b"")).map_err(|error| {
        CommandError::failed(format!("only {local_host} is left, but {name} cannot test it by itself ({error}). Log in to {name}, and run the same command there"))
    })?;
    print(&format!(
        "{name} now tests {local_host}, which ends your session. When {local_host} is back, run the same command again to see the result\n\
         If nothing happens, see `journalctl -u {CONTINUATION_UNIT}` on {name}\n"
    ));
    Ok(ExitCode::SUCCESS)
}

/// Describes the planned resets, for the confirmation prompt.
fn describe_resets(hosts_to_test: &[(&TargetHost, &WatchdogFacts)], is_cluster_running: bool) -> String {
    let names: Vec<&str> = hosts_to_test.iter().map(|(host, _)| host.name.as_str()).collect();
    let mut text =
        format!("These hosts will be reset one at a time, without a clean shutdown: {}\n", names.join(", "));
    if is_cluster_running {
        text += "The workloads of each host move away first.\n";
    }
    if hosts_to_test.iter().any(|(_, facts)| facts.kernel_obstacle.is_some()) {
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

fn format_results(hosts: &[TargetHost], facts: &[WatchdogFacts]) -> String {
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
    fn new_watchdog_shortens_grace_only_with_independent_links() {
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
            let text = preserve_grace_period(text + &watchdog_table(Path::new("/dev/watchdog0"), false));
            let cluster = Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}"));
            assert_eq!(cluster.timing.quorum_loss_grace.0, grace_ms, "{text}");
        }
    }
}
