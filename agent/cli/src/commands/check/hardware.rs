//! `palisade check hardware`: reads the fence devices and watchdogs of a host, without switching anything.
//!
//! The output has two parts. The first is for the administrator, and may name hosts and addresses. The second
//! is a Markdown report for sharing with others, so it must not contain anything that identifies a machine.

mod vendors;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use palisade_agent::{fences, identity, watchdog};
use palisade_config::{Cluster, Device};
use palisade_devices::survey::{DeviceSurvey, SurveyTranscript, survey_device};
use palisade_ladder::{DeviceError, DeviceResponse};

use crate::command::{CommandError, CommandResult, io_error, print, write_new_file};
use crate::config_files::{CONFIG_PATH, ConfigFileArgument, load_config_without_fallback};
use crate::fence_path_checks::{evaluate_response, power_state_name, reachable_devices};
use crate::host_watchdog::trial;

/// Identify the fence devices and watchdogs, and print a report that you can share.
///
/// The command shows what is known about each model. It logs in to each device once, and powers nothing on or
/// off. The report and the transcripts contain no addresses, names, UUIDs or serial numbers.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    checked: ConfigFileArgument,
    /// Also write the report to this file.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Save each BMC's responses in this directory, as transcripts that Palisade's tests can replay.
    #[arg(long, value_name = "DIR")]
    record: Option<PathBuf>,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    // The watchdogs can be checked before the host has a configuration.
    let path = options.checked.path();
    let expects_config = path != Path::new(CONFIG_PATH) || palisade_client::is_set_up();
    let cluster = if expects_config { Some(load_config_without_fallback(path)?) } else { None };

    let mut report_rows = Vec::new();
    let mut failed_count = 0;
    if let Some(cluster) = &cluster {
        for (number, device) in (1..).zip(reachable_devices(cluster, &cluster.devices)) {
            let result = run_survey(cluster, device).and_then(|survey| {
                report_rows.push(device_report_row(device, &survey));
                save_transcript(options.record.as_deref(), number, survey.transcript.as_ref())?;
                let host_name = cluster.host(device.target_host).map_or("HOST", |host| &host.name);
                print_survey(device, host_name, survey)
            });
            if let Err(error) = result {
                print(&format!("{}: NOT working: {error}\n", device.name));
                failed_count += 1;
            }
        }
    }
    if report_rows.is_empty() && failed_count == 0 {
        print("no fence device is configured. Run `palisade init` first. It does not start anything\n");
    }
    report_rows.extend(check_watchdogs(cluster.as_ref()));

    let header = format!(
        "Read by `palisade check hardware` {}:\n\n| device | tested with | not tested |\n|---|---|---|\n",
        env!("CARGO_PKG_VERSION")
    );
    let report = header + &report_rows.concat();
    print(&format!(
        "\nNothing was powered on or off. The following report contains no addresses or serial numbers.\n\n{report}"
    ));
    if let Some(report_file) = &options.out {
        write_new_file(report_file, report.as_bytes())?;
    }
    if failed_count > 0 {
        return Err(CommandError::failed(format!(
            "{failed_count} of the fence devices do not work. See the errors above"
        )));
    }
    Ok(ExitCode::SUCCESS)
}

/// Surveys `device`: logs in, and reads its identity and power state. Devices are surveyed one at a time,
/// because the hosts in a chassis may share one BMC (management controller).
fn run_survey(cluster: &Cluster, device: &Device) -> Result<DeviceSurvey, String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| error.to_string())?;
    let local_host = identity::find_local_host(cluster).map(|host| host.id);
    Ok(runtime.block_on(fences::with_driver_context(device, cluster, local_host, survey_device)?))
}

/// Writes the BMC's answers to `folder`, if `--record` was given and the survey has produced a transcript.
fn save_transcript(
    folder: Option<&Path>,
    number: u32,
    transcript: Option<&SurveyTranscript>,
) -> Result<(), String> {
    let Some((folder, transcript)) = folder.zip(transcript) else { return Ok(()) };
    let path = folder.join(format!("bmc-{number}.json"));
    let text = serde_json::to_string_pretty(transcript).map_err(|error| error.to_string())?;
    let written = std::fs::create_dir_all(folder).and_then(|()| std::fs::write(&path, text + "\n"));
    written.map_err(|error| io_error(path.display(), &error).message)
}

/// Prints the result of a survey for the administrator. Fails if the device does not work.
fn print_survey(device: &Device, host: &str, survey: DeviceSurvey) -> Result<(), String> {
    let verified = evaluate_response(device, survey.answer)?;
    let bmc = survey.transcript.map(|transcript| transcript.description);
    let model = match &bmc {
        Some(bmc) => vendors::describe_model(bmc),
        None => format!("a device of kind `{}`", device.kind.name()),
    };
    print(&format!("{}: OK, reports `{}` ({model})\n", device.name, power_state_name(verified.reading)));

    let mut notes = Vec::new();
    // A survey takes up to six round trips. A real fence that has to log in first must complete three round
    // trips within the device's timeout. If the survey exceeded that timeout, a fence might exceed it too.
    if survey.duration > Duration::from_millis(device.answer_timeout.0) {
        notes.push(format!(
            "the login and query took {} ms, which exceeds the device's `deadline`. A fence may need a second attempt unless you raise that setting",
            survey.duration.as_millis()
        ));
    }
    if let Some(bmc) = &bmc {
        notes.extend(bmc.notes.iter().cloned());
        notes.extend(vendors::vendor_notes(bmc, host));
    }
    for note in notes {
        print(&format!("  {note}\n"));
    }
    Ok(())
}

/// Returns the device's row in the shareable report. An error message may contain an address or a UUID, so
/// the row gives only the kind of the error.
fn device_report_row(device: &Device, survey: &DeviceSurvey) -> String {
    let DeviceSurvey { answer, duration, transcript } = survey;
    let result = match answer {
        Ok(DeviceResponse::PathVerified(verified)) if verified.may_fence => {
            format!(
                "login, identity and power state `{}` in {} ms",
                power_state_name(verified.reading),
                duration.as_millis()
            )
        }
        Ok(_) | Err(DeviceError::PrivilegeTooLow { .. }) => {
            "FAILED: the account lacks permission to control power".to_owned()
        }
        Err(DeviceError::NoAnswer { .. } | DeviceError::Unreachable { .. }) => "FAILED: no answer".to_owned(),
        Err(DeviceError::LoginRefused { .. } | DeviceError::NoCommonCipher { .. }) => {
            "FAILED: the login was rejected".to_owned()
        }
        Err(DeviceError::WrongIdentity { .. }) => "FAILED: unexpected identity".to_owned(),
        Err(
            DeviceError::Refused { .. }
            | DeviceError::MalformedResponse { .. }
            | DeviceError::Cancelled
            | DeviceError::NotSent { .. }
            | DeviceError::NotReserved { .. },
        ) => "FAILED: unexpected response".to_owned(),
    };
    let model = transcript
        .as_ref()
        .map(|transcript| format!("{}: ", vendors::describe_model(&transcript.description)))
        .unwrap_or_default();
    format!("| `{}` | {}{result} | power control |\n", device.kind.name(), model.replace('|', " "))
}

/// Prints the state of each watchdog for the administrator, and returns their rows in the shareable report.
fn check_watchdogs(cluster: Option<&Cluster>) -> Vec<String> {
    let settings = cluster.and_then(|cluster| cluster.watchdog.as_ref());
    let watchdogs = watchdog::list_watchdogs(settings.is_some_and(|settings| settings.hosts_never_paused));
    if watchdogs.is_empty() {
        print(
            "this host has no watchdog, or its driver is not loaded. For the drivers, see /usr/share/doc/palisade/manual/reference/watchdogs.md#drivers\n",
        );
    }
    let has_failed_reset_test = |device: &Path| {
        let Ok((boot_id, Some(last_test))) = trial::last_test() else { return false };
        let margin_ms = settings.map_or(last_test.margin_ms, |settings| settings.reset_margin.0);
        last_test.has_failed_on(&watchdog::WatchdogTrial::hardware_id(device), margin_ms, &boot_id)
    };

    let mut rows = Vec::new();
    for watchdog::WatchdogInfo { device, identity, unusable_reason } in watchdogs {
        // A `|` would end the cell of the Markdown table.
        let table_cell = identity.replace('|', " ");
        if has_failed_reset_test(&device) {
            print(&format!(
                "watchdog \"{identity}\": {} FAILED its last test. See `palisade check watchdog`\n",
                device.display()
            ));
            rows.push(format!("| watchdog | {}: FAILED to reset its host in time | |\n", table_cell));
            continue;
        }
        let description = match &unusable_reason {
            None => format!(
                "{} can be used for fencing. To test it by resetting this host, run `palisade check watchdog`",
                device.display()
            ),
            Some(reason) => reason.to_string(),
        };
        print(&format!("watchdog \"{identity}\": {description}\n"));
        let can_or_cannot = if unusable_reason.is_none() { "can" } else { "cannot" };
        rows.push(format!(
            "| watchdog | {}: its driver's options say that it {can_or_cannot} be used for fencing | the reset |\n",
            table_cell
        ));
    }
    rows
}
