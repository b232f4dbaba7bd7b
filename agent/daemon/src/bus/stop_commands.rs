//! Runs the `ExecStop=` commands of a failed service. systemd runs them only when an active service stops, so
//! this module runs them in a transient unit with the service's user, working directory and environment.

use zbus::wire::Variant;

use super::{BusError, SERVICE_INTERFACE, SystemdJobResult, SystemdManager};

/// A command as systemd reports it: program, arguments, whether a failure is ignored, and the timestamps,
/// process id and exit status of its last run.
type ReportedCommand = (String, Vec<String>, bool, u64, u64, u64, u64, u32, i32, i32);

/// The settings that determine the user and the root file system of a service's commands.
const INHERITED_SETTINGS: [&str; 4] = ["User", "Group", "RootDirectory", "RootImage"];

impl SystemdManager {
    /// Whether a service stays active after its processes have ended (`RemainAfterExit=`).
    pub(crate) async fn remains_after_exit(&self, unit: &str) -> Result<bool, BusError> {
        let path = self.load_unit(unit).await?;
        self.property(unit, &path, SERVICE_INTERFACE, "RemainAfterExit").await
    }

    /// Whether a service has failed because of a command's exit status, rather than a signal or a timeout.
    pub(crate) async fn has_failed_by_exit_status(&self, unit: &str) -> Result<bool, BusError> {
        let path = self.load_unit(unit).await?;
        let result: String = self.property(unit, &path, SERVICE_INTERFACE, "Result").await?;
        Ok(result == "exit-code")
    }

    /// Runs the stop commands of `unit` in a new transient unit called `name`, and waits for them to finish.
    /// The caller has to remove that unit with [`Self::remove_transient`].
    pub(crate) async fn run_stop_commands(
        &self,
        unit: &str,
        name: &str,
    ) -> Result<SystemdJobResult, BusError> {
        let path = self.load_unit(unit).await?;
        let reported: Vec<ReportedCommand> =
            self.property(unit, &path, SERVICE_INTERFACE, "ExecStop").await?;
        let commands: Vec<(String, Vec<String>, bool)> = reported
            .into_iter()
            .map(|(program, arguments, ignores_failure, ..)| (program, arguments, ignores_failure))
            .collect();
        let environment: Vec<String> = self.property(unit, &path, SERVICE_INTERFACE, "Environment").await?;
        let environment_files: Vec<(String, bool)> =
            self.property(unit, &path, SERVICE_INTERFACE, "EnvironmentFiles").await?;
        let timeout_us: u64 = self.property(unit, &path, SERVICE_INTERFACE, "TimeoutStopUSec").await?;
        let working_directory: String =
            self.property(unit, &path, SERVICE_INTERFACE, "WorkingDirectory").await?;
        // systemd reports an optional directory with the prefix `!`, but expects the prefix `-` when it is
        // set.
        let working_directory = working_directory
            .strip_prefix('!')
            .map_or(working_directory.clone(), |optional| format!("-{optional}"));
        let mut properties = vec![
            ("Description", Variant::from(format!("Palisade: repeats the stop commands of {unit}"))),
            ("Type", Variant::from("oneshot")),
            ("RemainAfterExit", Variant::from(true)),
            // Without default dependencies, the unit can still start while the host is shutting down.
            ("DefaultDependencies", Variant::from(false)),
            ("ExecStart", Variant::from(commands)),
            ("Environment", Variant::from(environment)),
            ("EnvironmentFiles", Variant::from(environment_files)),
            ("TimeoutStartUSec", Variant::from(timeout_us)),
        ];
        if !working_directory.is_empty() {
            properties.push(("WorkingDirectory", Variant::from(working_directory)));
        }
        for setting in INHERITED_SETTINGS {
            let value: String = self.property(unit, &path, SERVICE_INTERFACE, setting).await?;
            if !value.is_empty() {
                properties.push((setting, Variant::from(value)));
            }
        }
        self.start_transient(name, properties).await
    }

    /// Stops a transient unit, and frees its name.
    pub(crate) async fn remove_transient(&self, name: &str) -> Result<(), BusError> {
        match self.stop(name).await {
            Err(error) if !error.is_no_such_unit_error() => Err(error),
            Ok(_) | Err(_) => self.reset_failed(name).await,
        }
    }
}
