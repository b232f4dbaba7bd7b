//! Runs the `ExecStop=` commands of a failed service once more. systemd runs them only when an active service stops, so they get a
//! transient unit with the user, folder and environment of the service.

use zbus::wire::Variant;

use super::{BusError, SERVICE_INTERFACE, SystemdJobResult, SystemdManager};

/// A command as systemd reports it: program, arguments, whether a failure is ignored, and the times, process and status of its last run.
type ReportedCommand = (String, Vec<String>, bool, u64, u64, u64, u64, u32, i32, i32);

/// The settings of a service that decide as whom and in which file system its commands run.
const INHERITED: [&str; 4] = ["User", "Group", "RootDirectory", "RootImage"];

impl SystemdManager {
    /// Whether a service stays active after its processes have ended (`RemainAfterExit=`).
    pub(crate) async fn remains_after_exit(&self, unit: &str) -> Result<bool, BusError> {
        let path = self.call_for_path("LoadUnit", unit, &unit).await?;
        self.property(unit, &path, SERVICE_INTERFACE, "RemainAfterExit").await
    }

    /// Whether a service has failed by the exit status of a command, and not by a signal or a time-out.
    pub(crate) async fn has_failed_by_exit_status(&self, unit: &str) -> Result<bool, BusError> {
        let path = self.call_for_path("LoadUnit", unit, &unit).await?;
        let result: String = self.property(unit, &path, SERVICE_INTERFACE, "Result").await?;
        Ok(result == "exit-code")
    }

    /// Runs the stop commands of `unit` as the transient unit `name`, and waits for their end. That unit stays until it is removed.
    pub(crate) async fn run_stop_commands(
        &self,
        unit: &str,
        name: &str,
    ) -> Result<SystemdJobResult, BusError> {
        let path = self.call_for_path("LoadUnit", unit, &unit).await?;
        let reported: Vec<ReportedCommand> =
            self.property(unit, &path, SERVICE_INTERFACE, "ExecStop").await?;
        let commands: Vec<(String, Vec<String>, bool)> = reported
            .into_iter()
            .map(|(program, arguments, ignores_failure, ..)| (program, arguments, ignores_failure))
            .collect();
        let environment: Vec<String> = self.property(unit, &path, SERVICE_INTERFACE, "Environment").await?;
        let files: Vec<(String, bool)> =
            self.property(unit, &path, SERVICE_INTERFACE, "EnvironmentFiles").await?;
        let timeout: u64 = self.property(unit, &path, SERVICE_INTERFACE, "TimeoutStopUSec").await?;
        let folder: String = self.property(unit, &path, SERVICE_INTERFACE, "WorkingDirectory").await?;
        // systemd reports an optional folder with `!`, and accepts it with `-`.
        let folder = folder.strip_prefix('!').map_or(folder.clone(), |optional| format!("-{optional}"));
        let mut properties = vec![
            ("Description", Variant::from(format!("Palisade: repeats the stop commands of {unit}"))),
            ("Type", Variant::from("oneshot")),
            ("RemainAfterExit", Variant::from(true)),
            // The agent needs this unit while the host shuts down.
            ("DefaultDependencies", Variant::from(false)),
            ("ExecStart", Variant::from(commands)),
            ("Environment", Variant::from(environment)),
            ("EnvironmentFiles", Variant::from(files)),
            ("TimeoutStartUSec", Variant::from(timeout)),
        ];
        if !folder.is_empty() {
            properties.push(("WorkingDirectory", Variant::from(folder)));
        }
        for setting in INHERITED {
            let value: String = self.property(unit, &path, SERVICE_INTERFACE, setting).await?;
            if !value.is_empty() {
                properties.push((setting, Variant::from(value)));
            }
        }
        self.start_transient(name, properties).await
    }

    /// Ends a transient unit, and frees its name.
    pub(crate) async fn remove_transient(&self, name: &str) -> Result<(), BusError> {
        match self.stop(name).await {
            Err(error) if !error.is_no_such_unit_error() => Err(error),
            Ok(_) | Err(_) => self.reset_failed(name).await,
        }
    }
}
