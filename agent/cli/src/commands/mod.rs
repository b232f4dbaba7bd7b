//! Every command of `palisade`: one line here, and one file.

use clap::Parser;

commands! {
    Init(init),
    Start(start),
    Enforce(enforce),
    Check(check),
    Describe(describe),
    Import(import),
    Keygen(keygen),
    Status(status),
    Why(why),
    Web(web),
    Notify(notify),
    Report(report),
    Workload(workload),
    Guest(guest),
    Address(address),
    Copy(copy),
    Backup(backup),
    Restore(restore),
    Host(host),
    Maintenance(maintenance),
    Site(site),
    Push(push),
    Reload(reload),
    RotateKeys(rotate_keys),
    Disarm(disarm),
    Arm(arm),
    Fence(fence),
    Unfence(unfence),
    Confirm(confirm),
    Order(order),
    Drill(drill),
    Plan(plan),
    Audit(audit),
    Replay(replay),
    Agent(agent),
    Completions(completions),
    Man(man),
    Remote(remote),
    KeepCopy(keep_copy),
    KeepDrbd(keep_drbd),
    KeepGuests(keep_guests),
    DrbdFencePeer(drbd_fence_peer),
}

/// The headings of `--help`, each with the first of its commands.
pub(super) const TASKS: [(&str, &str); 8] = [
    ("init", "Set up a cluster"),
    ("status", "Watch it"),
    ("workload", "Workloads and their data"),
    ("backup", "Backups"),
    ("host", "Planned work"),
    ("fence", "Incidents"),
    ("drill", "Drills, plans and evidence"),
    ("agent", "For the system"),
];

/// High availability and disaster recovery for small clusters: failover with fencing, replicated data, backups and drills.
#[derive(Debug, Parser)]
#[command(name = "palisade", version, max_term_width = 100)]
pub(super) struct Line {
    #[command(subcommand)]
    pub(super) command: Command,
}

#[cfg(test)]
mod manual;
#[cfg(test)]
mod tests;
