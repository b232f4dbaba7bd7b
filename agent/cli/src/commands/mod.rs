//! The subcommands of `palisade`. Each has one line in the list below, and a module with its `Options` and
//! its `run` function.

use clap::Parser;

commands! {
    Status(status),
    Why(why),
    Workload(workload),
    Failover(failover),
    Failback(failback),
    Guest(guest),
    Replica(copy),
    Backup(backup),
    Restore(restore),
    Host(host),
    Maintenance(maintenance),
    Push(push),
    Fence(fence),
    Unfence(unfence),
    Confirm(confirm),
    Health(health),
    Report(report),
    Init(init),
    Start(start),
    Destroy(destroy),
    Watchdog(watchdog),
    Check(check),
    Web(web),
    Notify(notify),
    Import(import),
    Site(site),
    Drill(drill),
    Plan(plan),
    Address(address),
    Disarm(disarm),
    Arm(arm),
    Enforce(enforce),
    Reload(reload),
    RotateKeys(rotate_keys),
    Keygen(keygen),
    Describe(describe),
    Order(order),
    Audit(audit),
    Replay(replay),
    Agent(agent),
    Completions(completions),
    Man(man),
    Version(version),
    Remote(remote),
    KeepDrbd(keep_drbd),
    DrbdFencePeer(drbd_fence_peer),
}

/// The commands that `palisade --help` lists. Each has one line, and the page has to fit into 24 lines.
pub(super) const COMMON_COMMANDS: [&str; 13] = [
    "init", "status", "why", "workload", "guest", "replica", "backup", "restore", "host", "push", "fence",
    "confirm", "web",
];

/// The second names of commands, each with the name that the help shows instead.
pub(super) const SYNONYMS: [(&str, &str); 9] = [
    ("failover", "workload move"),
    ("switchover", "workload move"),
    ("workload switchover", "workload move"),
    ("workload home", "failback"),
    ("backup restore", "restore"),
    ("backup prove", "backup test"),
    ("copy", "replica"),
    ("node", "host"),
    ("drill list", "drill report"),
];

/// The sections of `palisade help --all`, each as the name of its first command and its heading.
pub(super) const HELP_SECTIONS: [(&str, &str); 7] = [
    ("status", "Daily work"),
    ("host", "Planned work"),
    ("fence", "Incidents"),
    ("init", "Set up a cluster"),
    ("site", "Sites, drills and runbooks"),
    ("address", "Advanced"),
    ("agent", "System"),
];

/// High availability and disaster recovery for small clusters: failover with fencing, replicated data, backups and drills.
#[derive(Debug, Parser)]
#[command(name = "palisade", version, max_term_width = 100)]
pub(super) struct CommandLine {
    #[command(subcommand)]
    pub(super) command: Command,
}

#[cfg(test)]
mod manual;
#[cfg(test)]
mod option_coverage;
#[cfg(test)]
mod tests;
