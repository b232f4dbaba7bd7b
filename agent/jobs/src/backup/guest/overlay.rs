//! Creates the overlay through which a guest runs directly from its backup.
//!
//! An overlay is an initially empty qcow2 image. It stores the guest's writes, and reads everything else from
//! a [`DiskServer`](super::nbd_server::DiskServer).

use std::path::Path;
use std::process::Command;

use palisade_guests::backup::overlay::backing_uri;

use crate::job::JobError;
use crate::run::JobRun;

pub(crate) const FORMAT: &str = "qcow2";

/// Creates an overlay for the disk `target` of the server at `socket`. The server need not be running yet.
pub(crate) fn create(
    image: &Path,
    target: &str,
    bytes: u64,
    socket: &Path,
    run: &JobRun<'_>,
) -> Result<(), JobError> {
    let mut command = Command::new("qemu-img");
    command.args(["create", "-q", "-f", FORMAT, "-u", "-F", "raw", "-b", &backing_uri(target, socket)]);
    run.run_checked(command.arg("--").arg(image).arg(bytes.to_string()))
}
