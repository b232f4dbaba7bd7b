//! Checks whether the programs that a workload's health checks run are installed. Without them, the workload
//! would run on this host unmonitored.

use palisade_config::{ProbeKind, Workload};

use super::CanStart;
use crate::health::PSQL;
use crate::workload::driver::SharedDriverState;

/// Returns `Doubtful` if the program of a health check is missing or not executable.
pub(super) async fn check(workload: &Workload, shared: &SharedDriverState) -> CanStart {
    let programs: Vec<&str> = workload.checks().filter_map(|check| program_of(&check.probe.kind)).collect();
    for program in programs {
        if shared.is_file_missing(program.into()).await {
            return CanStart::Doubtful(format!("its health check program {program} does not exist"));
        }
        if shared.cannot_execute(program.into()).await {
            return CanStart::Doubtful(format!("its health check program {program} is not executable"));
        }
    }
    CanStart::Yes
}

fn program_of(check: &ProbeKind) -> Option<&str> {
    match check {
        ProbeKind::Command(program) => program.command.first().map(String::as_str),
        ProbeKind::Exec(program) => program.0.command.first().map(String::as_str),
        ProbeKind::Postgres(_) => Some(PSQL),
        ProbeKind::Process(_)
        | ProbeKind::Unit(_)
        | ProbeKind::Tcp(_)
        | ProbeKind::Http(_)
        | ProbeKind::Storage(_)
        | ProbeKind::Gateway(_)
        | ProbeKind::Libvirt(_)
        | ProbeKind::GuestAgent(_)
        | ProbeKind::Upsc(_)
        | ProbeKind::Capacity(_)
        | ProbeKind::Bmc(_)
        | ProbeKind::Clock(_)
        | ProbeKind::Job(_)
        | ProbeKind::ClusterProbe(_) => None,
    }
}
