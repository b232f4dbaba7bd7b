//! The program `palisade-witness`, which breaks ties for many clusters.
//!
//! When a cluster splits into two equal halves, the half that gets the witness's vote continues. Hosts send
//! their requests through an MQTT broker, and each cluster has a [`palisade_proto::Arbiter`] that decides how
//! to answer them. The witness writes nothing to disk and needs little memory, so that it can run on a
//! single-board computer.
//!
//! This file handles the command line, signals and systemd.

mod clock;
mod cluster;
mod config;
mod drop_counters;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod log;
mod pool;
mod realtime;
mod session;
#[cfg(test)]
#[path = "../tests/witness/support/mod.rs"]
mod support;
#[cfg_attr(not(feature = "tls"), path = "tls_absent.rs")]
mod tls;
mod witness;

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use sd_notify::NotifyState;
use tokio::signal::unix::{Signal, SignalKind, signal};

use config::WitnessConfig;
use witness::Witness;

const USAGE: &str = "usage: palisade-witness --config FILE [--check]";
const HELP: &str = "The witness breaks ties for Palisade clusters. It communicates over MQTT.

  --config FILE   run with this configuration (the service uses /etc/palisade-witness/witness.toml)
  --check         check the configuration and the files that it names, then exit
  --version       print the version";
/// How often the periodic work runs, unless systemd's watchdog requires a shorter interval.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(1);
/// The exit status for an invalid command line or configuration.
const EXIT_USAGE: u8 = 2;

// A release build must not contain the switches for mutation testing.
const _: () = assert!(
    cfg!(debug_assertions) || !palisade_proto::mutant::MUTANTS_ENABLED,
    "build palisade-proto without debug assertions"
);

/// Runs the program, and returns its exit status.
pub fn main() -> ExitCode {
    disable_core_dumps();
    log::init();
    let result = match parse_arguments(std::env::args_os().skip(1)) {
        Ok(Command::Run(path)) => serve(&path),
        Ok(Command::Check(path)) => check(&path),
        Ok(Command::Version) => {
            println!("palisade-witness {}", env!("CARGO_PKG_VERSION"));
            Ok(())
        }
        Ok(Command::Help) => {
            println!("{HELP}\n\n{USAGE}");
            Ok(())
        }
        Err(UsageError) => {
            eprintln!("{USAGE}");
            return ExitCode::from(EXIT_USAGE);
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(RunError::Config) => ExitCode::from(EXIT_USAGE),
        Err(RunError::System(error)) => {
            tracing::error!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// The reason for an unsuccessful exit.
enum RunError {
    /// The configuration is invalid. The details have already been logged.
    Config,
    System(Box<dyn std::error::Error>),
}

impl<E: std::error::Error + 'static> From<E> for RunError {
    fn from(error: E) -> Self {
        Self::System(Box::new(error))
    }
}

/// Disables core dumps, because this process holds keys and passwords (SAFE-6). Setting `RLIMIT_CORE` alone
/// is not enough, because the kernel ignores it when it pipes a core dump to a program.
fn disable_core_dumps() {
    // A process is always allowed to make these two calls for itself. The systemd unit also sets
    // `LimitCORE=0`.
    let _ = nix::sys::prctl::set_dumpable(false);
    let _ = nix::sys::resource::setrlimit(nix::sys::resource::Resource::RLIMIT_CORE, 0, 0);
}

/// Validates the configuration and all cluster files, for `--check`.
fn check(path: &Path) -> Result<(), RunError> {
    let config = read_config_strictly(path).ok_or(RunError::Config)?;
    println!(
        "{}: valid. Clusters: {}. Broker: {}",
        path.display(),
        config.clusters.len(),
        config.settings.broker
    );
    Ok(())
}

/// Reads the configuration, and returns it only if all cluster files are valid too. Errors are logged.
fn read_config_strictly(path: &Path) -> Option<WitnessConfig> {
    let config = read_config(path)?;
    if config.skipped_cluster_errors.is_empty() { Some(config) } else { None }
}

/// Reads the configuration, and skips the clusters whose own file is invalid. Errors are logged.
fn read_config(path: &Path) -> Option<WitnessConfig> {
    match WitnessConfig::read(path) {
        Ok(config) => {
            for error in &config.skipped_cluster_errors {
                tracing::error!("{error}");
            }
            Some(config)
        }
        Err(error) => {
            tracing::error!("{error}");
            None
        }
    }
}

fn serve(path: &Path) -> Result<(), RunError> {
    // One damaged cluster file, for example after a power cut, must not leave all other clusters without a
    // witness.
    let config = read_config(path).ok_or(RunError::Config)?;
    if config.clusters.is_empty() {
        return Err(RunError::Config);
    }
    let mut settings = config.settings;
    let witness = RefCell::new(Witness::start(config.clusters)?);
    for warning in realtime::apply() {
        tracing::warn!("{warning}");
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let (mut terminate, mut interrupt, mut hangup) = (
            signal(SignalKind::terminate())?,
            signal(SignalKind::interrupt())?,
            signal(SignalKind::hangup())?,
        );
        notify_systemd(&[NotifyState::Ready]);
        loop {
            tokio::select! {
                never = session::run(&settings, &witness) => match never {},
                never = run_housekeeping(&witness) => match never {},
                config = wait_for_valid_reload(&mut hangup, path) => {
                    // The session is restarted too, because the broker and the topics may have changed.
                    settings = config.settings;
                    witness.borrow_mut().reload(config.clusters)?;
                    realtime::release_free_memory();
                }
                _ = terminate.recv() => break,
                _ = interrupt.recv() => break,
            }
        }
        notify_systemd(&[NotifyState::Stopping]);
        witness.borrow_mut().log_drop_counts();
        tracing::info!("stopped");
        Ok(())
    })
}

/// Reads the configuration at each SIGHUP, and returns the first one that is entirely valid. Unlike at
/// startup, an invalid cluster file is not skipped, because the witness would then stop serving a cluster
/// that it currently serves.
async fn wait_for_valid_reload(hangup: &mut Signal, path: &Path) -> WitnessConfig {
    while hangup.recv().await.is_some() {
        match read_config_strictly(path) {
            Some(config) => return config,
            None => {
                tracing::error!("still using the previous configuration, because the new one is not valid")
            }
        }
    }
    // The stream of signals ends only when the runtime shuts down.
    std::future::pending().await
}

/// Periodically checks for a system suspend, logs the counts of dropped messages, and feeds systemd's
/// watchdog.
async fn run_housekeeping(witness: &RefCell<Witness>) -> std::convert::Infallible {
    let watchdog_interval = sd_notify::watchdog_enabled().map(|timeout| timeout / 2);
    let mut tick =
        tokio::time::interval(watchdog_interval.unwrap_or(HOUSEKEEPING_INTERVAL).min(HOUSEKEEPING_INTERVAL));
    loop {
        tick.tick().await;
        witness.borrow_mut().run_housekeeping();
        if watchdog_interval.is_some() {
            notify_systemd(&[NotifyState::Watchdog]);
        }
    }
}

fn notify_systemd(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!("cannot report the state to systemd: {error}");
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Command {
    Run(PathBuf),
    Check(PathBuf),
    Help,
    Version,
}

#[derive(Debug, PartialEq, Eq)]
struct UsageError;

fn parse_arguments(arguments: impl Iterator<Item = std::ffi::OsString>) -> Result<Command, UsageError> {
    let arguments: Vec<_> = arguments.collect();
    match arguments.as_slice() {
        [flag, path] if flag == "--config" => Ok(Command::Run(path.into())),
        [flag, path, check] if flag == "--config" && check == "--check" => Ok(Command::Check(path.into())),
        [flag] if flag == "--version" => Ok(Command::Version),
        [flag] if flag == "--help" || flag == "-h" => Ok(Command::Help),
        _ => Err(UsageError),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_documented_command_lines_are_accepted() {
        let parse = |arguments: &[&str]| parse_arguments(arguments.iter().map(Into::into));
        assert_eq!(parse(&["--config", "w.toml"]), Ok(Command::Run("w.toml".into())));
        assert_eq!(parse(&["--config", "w.toml", "--check"]), Ok(Command::Check("w.toml".into())));
        assert_eq!(parse(&["--version"]), Ok(Command::Version));
        assert_eq!(parse(&["--help"]), Ok(Command::Help));
        for invalid in [&[][..], &["--config"], &["w.toml"], &["--config", "a", "b"], &["help"]] {
            assert_eq!(parse(invalid), Err(UsageError));
        }
    }
}
