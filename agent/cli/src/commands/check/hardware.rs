//! `palisade check hardware`: reads the fence devices and the watchdogs, and writes a report that names no machine.

mod vendors;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use palisade_agent::{fences, identity, watchdog};
use palisade_config::{Cluster, Device};
use palisade_devices::survey::{DeviceSurvey, SurveyTranscript, survey_device};
use palisade_ladder::{DeviceError as DeviceFailure, DeviceResponse};

use crate::command::{CommandError, CommandResult, io_error, print, write_new_file};
use crate::config_files::{CONFIG_PATH, ConfigFileArgument, load_config_without_fallback};
use crate::fence_path_checks::{evaluate_response, power_state_name, reachable_devices};
use crate::host_watchdog::trial;

/// Read each fence device and watchdog, say what is known of its model, and print a report that you can pass on. Switches nothing.
///
/// The report and the transcripts have no addresses, names, UUIDs or serial numbers. Each device gets one login.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    checked: ConfigFileArgument,
    /// Also write the report into this file.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Write the answers of each BMC into this directory, as transcripts that Palisade's tests can replay.
    #[arg(long, value_name = "DIR")]
    record: Option<PathBuf>,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let path = options.checked.path();
    let cluster = (path != Path::new(CONFIG_PATH) || palisade_client::is_set_up())
        .then(|| load_config_without_fallback(path))
        .transpose()?;
    let (mut rows, mut faults) = (Vec::new(), 0);
    let devices = cluster.iter().flat_map(|cluster| {
        reachable_devices(cluster, &cluster.devices).map(move |device| (cluster, device))
    });
    for (number, (cluster, device)) in (1..).zip(devices) {
        let read = read(cluster, device).and_then(|survey| {
            rows.push(row(device, &survey));
            record(options.record.as_deref(), number, survey.transcript.as_ref())?;
            tell(device, cluster.host(device.target_host).map_or("HOST", |host| &host.name), survey)
        });
        if let Err(why) = read {
            print(&format!("{}: NOT working: {why}\n", device.name));
            faults += 1;
        }
    }
    if rows.is_empty() && faults == 0 {
        print("no fence device is configured. Run `palisade init` first, which starts nothing\n");
    }
    rows.extend(watchdogs(cluster.as_ref()));
    let head = format!(
        "Read by `palisade check hardware` {}:\n\n| device | tested with | not tested |\n|---|---|---|\n",
        env!("CARGO_PKG_VERSION")
    );
    let report = head + &rows.concat();
    print(&format!(
        "\nNothing was switched. The following report has no addresses and no serial numbers.\n\n{report}"
    ));
    options.out.iter().try_for_each(|out| write_new_file(out, report.as_bytes()))?;
    match faults {
        0 => Ok(ExitCode::SUCCESS),
        _ => Err(CommandError::failed(format!(
            "{faults} of the fence devices do not work. The first lines show why"
        ))),
    }
}

/// One device after the other: the hosts of a chassis share one BMC.
fn read(cluster: &Cluster, device: &Device) -> Result<DeviceSurvey, String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| error.to_string())?;
    let me = identity::find_local_host(cluster).map(|host| host.id);
    Ok(runtime.block_on(fences::with_driver_context(device, cluster, me, survey_device)?))
}

fn record(folder: Option<&Path>, number: u32, transcript: Option<&SurveyTranscript>) -> Result<(), String> {
    let Some((folder, transcript)) = folder.zip(transcript) else { return Ok(()) };
    let path = folder.join(format!("bmc-{number}.json"));
    let text = serde_json::to_string_pretty(transcript).map_err(|error| error.to_string())?;
    let written = std::fs::create_dir_all(folder).and_then(|()| std::fs::write(&path, text + "\n"));
    written.map_err(|error| io_error(path.display(), &error).message)
}

/// The lines for the administrator, which may name the machine.
fn tell(
    device: &Device,
    host: &str,
    DeviceSurvey { answer, duration: took, transcript }: DeviceSurvey,
) -> Result<(), String> {
    let proven = evaluate_response(device, answer)?;
    let findings = transcript.map(|transcript| transcript.description);
    let model = findings
        .as_ref()
        .map_or_else(|| format!("a device of kind `{}`", device.kind.name()), vendors::describe_model);
    print(&format!("{}: OK, reads `{}` ({model})\n", device.name, power_state_name(proven.reading)));
    // A proof takes up to six answers, and a fence needs three of them for one command if it has to log in.
    let slow = (took > Duration::from_millis(device.answer_timeout.0)).then(|| {
        format!("it took {} ms with the login, which is more than its `deadline`. A fence may need a second try, unless you raise that setting", took.as_millis())
    });
    let known = findings
        .iter()
        .flat_map(|findings| findings.notes.iter().cloned().chain(vendors::vendor_notes(findings, host)));
    slow.into_iter().chain(known).for_each(|note| print(&format!("  {note}\n")));
    Ok(())
}

/// The line of the report. The words of a failure may have an address or a UUID, so only its kind is told.
fn row(device: &Device, DeviceSurvey { answer, duration: took, transcript }: &DeviceSurvey) -> String {
    let result = match answer {
        Ok(DeviceResponse::PathVerified(proven)) if proven.may_fence => {
            format!(
                "login, identity and the reading `{}` in {} ms",
                power_state_name(proven.reading),
                took.as_millis()
            )
        }
        Ok(_) | Err(DeviceFailure::PrivilegeTooLow { .. }) => "FAILED: the account may not switch".to_owned(),
        Err(DeviceFailure::NoAnswer { .. } | DeviceFailure::Unreachable { .. }) => {
            "FAILED: no answer".to_owned()
        }
        Err(DeviceFailure::LoginRefused { .. } | DeviceFailure::NoCommonCipher { .. }) => {
            "FAILED: the login was rejected".to_owned()
        }
        Err(DeviceFailure::WrongIdentity { .. }) => "FAILED: it has another identity".to_owned(),
        Err(
            DeviceFailure::Refused { .. }
            | DeviceFailure::MalformedResponse { .. }
            | DeviceFailure::Cancelled
            | DeviceFailure::NotSent { .. }
            | DeviceFailure::NotReserved { .. },
        ) => "FAILED: an unexpected answer".to_owned(),
    };
    let model = transcript
        .as_ref()
        .map(|transcript| format!("{}: ", vendors::describe_model(&transcript.description)))
        .unwrap_or_default();
    format!("| `{}` | {}{result} | switching |\n", device.kind.name(), model.replace('|', " "))
}

/// Tells about each watchdog, and returns their lines of the report.
fn watchdogs(cluster: Option<&Cluster>) -> Vec<String> {
    let configured = cluster.and_then(|cluster| cluster.watchdog.as_ref());
    let all = watchdog::list_watchdogs(configured.is_some_and(|its| its.hosts_never_paused));
    let has_failed = |device: &Path| {
        let Ok((boot, Some(last))) = trial::last_test() else { return false };
        let margin_ms = configured.map_or(last.margin_ms, |its| its.reset_margin.0);
        last.has_failed_on(&watchdog::WatchdogTrial::hardware_id(device), margin_ms, &boot)
    };
    if all.is_empty() {
        print(
            "this host has no watchdog, or its driver is not loaded. /usr/share/doc/palisade/manual/reference/watchdogs.md#drivers lists the drivers\n",
        );
    }
    let tell =
        |watchdog::WatchdogInfo { device, identity, unusable_reason: obstacle }: watchdog::WatchdogInfo| {
            if has_failed(&device) {
                print(&format!(
                    "watchdog \"{identity}\": {} has FAILED its last test. See `palisade check watchdog`\n",
                    device.display()
                ));
                return format!(
                    "| watchdog | {}: FAILED to reset its host in time | |\n",
                    identity.replace('|', " ")
                );
            }
            let (words, result) = match obstacle {
                None => (
                    format!(
                        "{}: it could prove that this host is off. `palisade check watchdog` tests that by a reset",
                        device.display()
                    ),
                    "can",
                ),
                Some(why) => (why.to_string(), "cannot"),
            };
            print(&format!("watchdog \"{identity}\": {words}\n"));
            format!(
                "| watchdog | {}: its driver's options say that it {result} be used for fencing | the reset |\n",
                identity.replace('|', " ")
            )
        };
    all.into_iter().map(tell).collect()
}
