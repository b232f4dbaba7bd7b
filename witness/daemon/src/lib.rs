//! `palisade-witness`: breaks ties for many small clusters over MQTT, on a small board.
//!
//! Decides nothing itself: [`palisade_proto::arbiter`] does, one for each cluster. Writes nothing to disk.

mod clock;
mod cluster;
mod config;
mod drop_counters;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod log;
#[cfg(test)]
#[path = "../tests/witness/parts/mod.rs"]
mod parts;
mod pool;
mod realtime;
mod session;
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
/// How often the clock is compared and the service watchdog fed, if systemd does not want it more often.
const HOUSEKEEPING: Duration = Duration::from_secs(1);
/// Exit status for a wrong command line or configuration.
const EXIT_USAGE: u8 = 2;

// The rules of a release cannot be broken.
const _: () = assert!(
    cfg!(debug_assertions) || !palisade_proto::mutant::MUTANTS_ENABLED,
    "build palisade-proto without debug assertions"
);

/// The program.
#[must_use]
pub fn main() -> ExitCode {
    keep_memory_to_ourselves();
    log::init();
    let ended = match arguments(std::env::args_os().skip(1)) {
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
        Err(Usage) => {
            eprintln!("{USAGE}");
            return ExitCode::from(EXIT_USAGE);
        }
    };
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure::Config) => ExitCode::from(EXIT_USAGE),
        Err(Failure::System(error)) => {
            tracing::error!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Why it ends before it is told to.
enum Failure {
    /// The configuration does not check; what is wrong has been logged.
    Config,
    System(Box<dyn std::error::Error>),
}

impl<E: std::error::Error + 'static> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::System(Box::new(error))
    }
}

/// SAFE-6: keys and passwords are in this process's memory, so it leaves no core dump, not to a pipe either (which ignores the
/// limit).
fn keep_memory_to_ourselves() {
    // Neither is refused to a process for itself; `LimitCORE=0` in the unit stays in any case.
    let _ = nix::sys::prctl::set_dumpable(false);
    let _ = nix::sys::resource::setrlimit(nix::sys::resource::Resource::RLIMIT_CORE, 0, 0);
}

/// Whether all of the configuration checks.
fn check(path: &Path) -> Result<(), Failure> {
    let config = whole(path).ok_or(Failure::Config)?;
    println!(
        "{}: valid. Clusters: {}. Broker: {}",
        path.display(),
        config.clusters.len(),
        config.settings.broker
    );
    Ok(())
}

/// The configuration if nothing is wrong with any part of it; what is, is logged.
fn whole(path: &Path) -> Option<WitnessConfig> {
    let config = read(path)?;
    config.skipped_cluster_errors.is_empty().then_some(config)
}

/// The configuration, without the clusters whose own file is wrong.
fn read(path: &Path) -> Option<WitnessConfig> {
    match WitnessConfig::read(path) {
        Ok(config) => {
            config.skipped_cluster_errors.iter().for_each(|error| tracing::error!("{error}"));
            Some(config)
        }
        Err(error) => {
            tracing::error!("{error}");
            None
        }
    }
}

fn serve(path: &Path) -> Result<(), Failure> {
    // One damaged file, as a power cut leaves it, does not take the witness away from all the others.
    let config = read(path).filter(|config| !config.clusters.is_empty()).ok_or(Failure::Config)?;
    let mut settings = config.settings;
    let witness = RefCell::new(Witness::start(config.clusters)?);
    for missing in realtime::apply() {
        tracing::warn!("{missing}");
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let (mut terminate, mut interrupt, mut hangup) = (
            signal(SignalKind::terminate())?,
            signal(SignalKind::interrupt())?,
            signal(SignalKind::hangup())?,
        );
        tell_systemd(&[NotifyState::Ready]);
        loop {
            tokio::select! {
                never = session::run(&settings, &witness) => match never {},
                never = keep_house(&witness) => match never {},
                config = reloaded(&mut hangup, path) => {
                    // The session begins anew as well, since it may have another broker and has other topics.
                    settings = config.settings;
                    witness.borrow_mut().reload(config.clusters)?;
                    realtime::release_free_memory();
                }
                _ = terminate.recv() => break,
                _ = interrupt.recv() => break,
            }
        }
        tell_systemd(&[NotifyState::Stopping]);
        witness.borrow_mut().log_dropped();
        tracing::info!("stopped");
        Ok(())
    })
}

/// The next configuration that checks as a whole, read at each SIGHUP: unlike at the start, there is something to lose.
async fn reloaded(hangup: &mut Signal, path: &Path) -> WitnessConfig {
    while hangup.recv().await.is_some() {
        match whole(path) {
            Some(config) => return config,
            None => {
                tracing::error!("still using the previous configuration, because the new one is not valid")
            }
        }
    }
    // No signal can come any more, as at no time while the runtime lives.
    std::future::pending().await
}

/// What is due without any message: noticing that the board slept, the count of what was dropped, the service watchdog.
async fn keep_house(witness: &RefCell<Witness>) -> std::convert::Infallible {
    let watchdog = sd_notify::watchdog_enabled().map(|allowed| allowed / 2);
    let mut tick = tokio::time::interval(watchdog.unwrap_or(HOUSEKEEPING).min(HOUSEKEEPING));
    loop {
        tick.tick().await;
        witness.borrow_mut().run_housekeeping();
        if watchdog.is_some() {
            tell_systemd(&[NotifyState::Watchdog]);
        }
    }
}

fn tell_systemd(states: &[NotifyState<'_>]) {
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
struct Usage;

fn arguments(arguments: impl Iterator<Item = std::ffi::OsString>) -> Result<Command, Usage> {
    let arguments: Vec<_> = arguments.collect();
    match arguments.as_slice() {
        [flag, path] if flag == "--config" => Ok(Command::Run(path.into())),
        [flag, path, check] if flag == "--config" && check == "--check" => Ok(Command::Check(path.into())),
        [flag] if flag == "--version" => Ok(Command::Version),
        [flag] if flag == "--help" || flag == "-h" => Ok(Command::Help),
        _ => Err(Usage),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_one_of_three() {
        let parse = |words: &[&str]| arguments(words.iter().map(Into::into));
        assert_eq!(parse(&["--config", "w.toml"]), Ok(Command::Run("w.toml".into())));
        assert_eq!(parse(&["--config", "w.toml", "--check"]), Ok(Command::Check("w.toml".into())));
        assert_eq!(parse(&["--version"]), Ok(Command::Version));
        assert_eq!(parse(&["--help"]), Ok(Command::Help));
        for wrong in [&[][..], &["--config"], &["w.toml"], &["--config", "a", "b"], &["help"]] {
            assert_eq!(parse(wrong), Err(Usage));
        }
    }
}
