//! Dispatches `palisade keep-copy STEP KIND NAME SOCKET` and `palisade keep-guests`, which only the agent
//! starts. Each runs a *keeper*: a long-running helper that manages one replica, or the VMs of a host.
//!
//! This file is compiled into both `palisade` and `palisade-jobs`. `internal_commands.rs` explains why.

use std::path::Path;
use std::process::ExitCode;

use palisade_replication::KeeperAction;

/// Runs a keeper command, or returns `None` if `arguments` do not select one.
pub(crate) fn run(arguments: &[&str]) -> Option<Result<ExitCode, String>> {
    match *arguments {
        ["keep-guests"] => {
            palisade_os::disable_core_dumps();
            Some(palisade_guests::run().map(|()| ExitCode::SUCCESS))
        }
        ["keep-copy", step, kind, name, socket] => {
            let action = match step {
                "start" => KeeperAction::Start,
                "supervise" => KeeperAction::Supervise,
                "keep" => KeeperAction::Keep,
                "stop" => KeeperAction::Stop,
                "status" => KeeperAction::Status,
                _ => return None,
            };
            palisade_os::disable_core_dumps();
            Some(palisade_replication::run(action, kind, name, Path::new(socket)))
        }
        _ => None,
    }
}
