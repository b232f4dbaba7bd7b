//! Every command of `palisade`: one line here, and one file.

use clap::Parser;

commands! {
    Init(init),
    Start(start),
    Push(push),
    Enforce(enforce),
    Agent(agent),
    Status(status),
    Reload(reload),
    Fence(fence),
    Unfence(unfence),
    Confirm(confirm),
    Host(host),
    Site(site),
    Maintenance(maintenance),
    Disarm(disarm),
    Arm(arm),
    Order(order),
    Workload(workload),
    Guest(guest),
    Address(address),
    Copy(copy),
    Backup(backup),
    Restore(restore),
    Drill(drill),
    Plan(plan),
    Notify(notify),
    Web(web),
    Why(why),
    Audit(audit),
    Replay(replay),
    Check(check),
    Remote(remote),
    KeepCopy(keep_copy),
    KeepDrbd(keep_drbd),
    KeepGuests(keep_guests),
    DrbdFencePeer(drbd_fence_peer),
    Describe(describe),
    Import(import),
    Completions(completions),
    Man(man),
    Keygen(keygen),
    RotateKeys(rotate_keys),
}

/// Guards a small cluster of hypervisors: powers off a lost host, checks that it is off, and restarts its workloads elsewhere.
#[derive(Debug, Parser)]
#[command(name = "palisade", version, max_term_width = 100)]
pub(super) struct Line {
    #[command(subcommand)]
    pub(super) command: Command,
}

#[cfg(test)]
mod tests;
