//! `palisade keep-copy STEP KIND NAME SOCKET`, `palisade keep-guests` and `palisade read-health`, which only the agent starts. They stay in
//! memory or run often, so they do not load the parser of all other commands.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use palisade_replication::KeeperAction;

/// `None`: these arguments are those of another command.
pub(crate) fn run(arguments: &[OsString]) -> Option<Result<ExitCode, String>> {
    let words: Vec<&str> = arguments.iter().map(|word| word.to_str()).collect::<Option<_>>()?;
    match words[..] {
        ["keep-guests"] => Some(palisade_guests::run().map(|()| ExitCode::SUCCESS)),
        ["read-health"] => Some(palisade_health::run().map(|()| ExitCode::SUCCESS)),
        ["keep-copy", step, kind, name, socket] => {
            let verb = match step {
                "start" => KeeperAction::Start,
                "supervise" => KeeperAction::Supervise,
                "keep" => KeeperAction::Keep,
                "stop" => KeeperAction::Stop,
                "status" => KeeperAction::Status,
                _ => return None,
            };
            Some(palisade_replication::run(verb, kind, name, Path::new(socket)))
        }
        _ => None,
    }
}
