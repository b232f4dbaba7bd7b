//! The keepers `palisade keep-copy STEP KIND NAME SOCKET` and `palisade keep-guests`, which only the agent starts.
//!
//! This file is part of both `palisade` and `palisade-jobs`. See `internal_commands` for the reason.

use std::path::Path;
use std::process::ExitCode;

use palisade_replication::KeeperAction;

/// Returns `None` if the arguments are those of another command.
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
