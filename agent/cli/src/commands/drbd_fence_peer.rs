//! `palisade drbd-fence-peer`: the `fence-peer` handler that DRBD runs when it loses the connection to its
//! peer.
//!
//! DRBD suspends all writes to the resource until the handler exits.

use clap::Args;

use crate::command::{CommandError, CommandResult};

#[derive(Debug, Args)]
#[command(hide = true)]
pub(crate) struct Options {}

pub(crate) fn run(_: &Options) -> CommandResult {
    let resource = std::env::var("DRBD_RESOURCE").map_err(|_| {
        CommandError::failed(
            "DRBD runs this command when it loses contact with its peer. Add it to the `handlers` section of the DRBD resource: `fence-peer \"/usr/bin/palisade drbd-fence-peer\";`",
        )
    })?;
    Ok(palisade_replication::fence_peer(&resource))
}
