//! Names the processes that keep a file system mounted, so that an operator can end them.

use std::sync::Arc;
use std::time::Duration;

use crate::workload::driver::SharedDriverState;
use crate::workload::helper_program::{HelperKind, HelperProgram};

/// The search delays the restart of a stopped service, so it gets little time.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Prints up to ten processes that have a directory or a file below `$1` open. The script only reads links in
/// `/proc`, so it does not block on hung storage.
const SEARCH_SCRIPT: &str = r#"cd /proc
find [0-9]*/cwd [0-9]*/exe [0-9]*/fd -maxdepth 1 \( -lname "$1" -o -lname "$1/*" \) 2>/dev/null |
cut -d/ -f1 | sort -un | head | while read -r pid; do read -r name <"$pid/comm" && echo "$name (pid $pid)"; done"#;

/// Describes a mount that is in use. The search runs in a unit of its own, because the agent lacks the
/// privilege to inspect the processes of other users.
pub(in crate::workload) async fn describe(
    shared: &Arc<SharedDriverState>,
    unit: &str,
    mount_point: &str,
) -> String {
    let program = HelperProgram::new(
        shared.clone(),
        format!("palisade-mount-users-{}.service", unit.replace('@', "-")),
        format!("Palisade: find the processes that use {mount_point}"),
        HelperKind::ServiceClient,
    );
    let command = ["/bin/sh", "-c", SEARCH_SCRIPT, "sh", mount_point].map(str::to_owned);
    match program.run(&command, &[], SEARCH_TIMEOUT).await {
        Ok((0, users)) if !users.trim().is_empty() => {
            format!("{mount_point} is in use by {}", users.trim().replace('\n', ", "))
        }
        Ok(_) | Err(_) => format!("{mount_point} cannot be unmounted"),
    }
}
