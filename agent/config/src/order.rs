//! The orders of operators. `orders!` declares each order once: its names, how it is given, and the [`Request`] that the engine gets.

mod request;

use std::ops::Deref;

use palisade_proto::{Duration, HostId, WorkloadId};
use serde::{Deserialize, Serialize};

use crate::BackupTask;
pub use request::{CopyTask, Request, Statement};

/// Everything about an order that does not change from one time to the next.
#[derive(Debug)]
pub struct Declaration {
    /// Its name in a signed order and in `two_operators`.
    pub name: &'static str,
    /// Its path on the agent's socket.
    pub path: &'static str,
    /// How the journal says it; `{}` is the host or the workload.
    pub words: &'static str,
    /// From how far away it can be given.
    pub reach: Reach,
    /// Whether it lasts for a time that the operator names.
    pub lasts: bool,
    /// The warning before the order. `{}` is the host, whose name must then be typed.
    pub warning: Option<&'static str>,
    /// The subject of the order, and how the order becomes a request.
    pub about: About,
}

/// From how far away an order can be given. Each includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    /// By root on a host.
    Root,
    /// With a token, on the page of a host.
    Page,
    /// With a signature, through the broker.
    Broker,
}

/// The subject of an order, and how the order becomes a request.
#[derive(Debug)]
pub enum About {
    /// One host.
    Host(fn(HostId, Given) -> Request),
    /// One workload.
    Workload(fn(WorkloadId, Given) -> Request),
    /// One site, by its name.
    Site(fn(String, Given) -> Request),
    /// The whole cluster.
    All(fn(Given) -> Request),
    /// `palisade-jobs` carries the order out, and the engine never sees it.
    Jobs(Names),
}

/// What the name in an order means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Names {
    /// The order has no name.
    Nothing,
    /// A host.
    Host,
    /// A workload.
    Workload,
    /// A plan.
    Plan,
    /// A site.
    Site,
    /// A backup.
    Backup,
}

impl Declaration {
    /// What the name in this order means.
    #[must_use]
    pub fn names(&self) -> Names {
        match self.about {
            About::Host(_) => Names::Host,
            About::Workload(_) => Names::Workload,
            About::Site(_) => Names::Site,
            About::All(_) => Names::Nothing,
            About::Jobs(names) => names,
        }
    }

    /// Whether `palisade-jobs` carries the order out.
    #[must_use]
    pub fn is_for_jobs(&self) -> bool {
        matches!(self.about, About::Jobs(_))
    }
}

/// The rest of what an operator says.
#[derive(Debug)]
pub struct Given {
    /// The host that a workload moves to, or whose copy is meant.
    pub to: Option<HostId>,
    /// For how long; zero for an order that does not last.
    pub length: Duration,
    /// The operator's words.
    pub reason: String,
    /// The local user, or the operators who signed.
    pub by: String,
}

/// The usual: an order that may arrive through the broker, has no duration, and needs no warning.
const fn plain(about: About) -> Declaration {
    Declaration { name: "", path: "", words: "", reach: Reach::Broker, lasts: false, warning: None, about }
}

macro_rules! orders {
    ($( $(#[$doc:meta])* $verb:ident { $($declared:tt)+ } )+) => {
        /// An order of an operator. Journals keep the names of the variants, and recordings their order: a new one comes last.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum Verb {
            $( $(#[$doc])* $verb, )+
        }

        impl Verb {
            /// All of them.
            pub const ALL: &[Self] = &[$( Self::$verb, )+];
        }

        impl Deref for Verb {
            type Target = Declaration;

            fn deref(&self) -> &Declaration {
                match self { $( Self::$verb => const { &Declaration { $($declared)+ } }, )+ }
            }
        }
    };
}

orders! {
    /// Fence a host.
    Fence {
        name: "fence",
        path: "/v1/fence",
        words: "fence {}",
        warning: Some(
            "This powers off host `{}` at once. Its workloads start elsewhere when it is confirmed off.",
        ),
        ..plain(About::Host(|host, Given { reason, by, .. }| Request::Fence { host, reason, by }))
    }
    /// Let a host return that is kept out.
    Unfence {
        name: "unfence",
        path: "/v1/unfence",
        words: "unfence {}",
        warning: Some(
            "This powers host `{}` on, reconnects its storage and network, and lets it rejoin. First find out why it was fenced.",
        ),
        ..plain(About::Host(|host, Given { reason, by, .. }| Request::Unfence { host, reason, by }))
    }
    /// Confirm that a host is dead, as the operator has checked. Not through the broker: the statement cites what a host of the cluster knows.
    Confirm {
        name: "confirm",
        path: "/v1/confirm",
        words: "confirm that {} is off",
        reach: Reach::Root,
        warning: Some(
            "You state that host `{}` is off: you have seen that it has no power, and it cannot get any.\n\
             Its workloads then start elsewhere, unless a power device reports `on`. If the host still runs, this destroys data.",
        ),
        ..plain(About::Host(|host, Given { reason, by, .. }| {
            Request::Confirm { host, reason, by, statement: Ok(None) }
        }))
    }
    /// Have a host give its workloads away.
    Drain {
        name: "drain",
        path: "/v1/host/drain",
        words: "drain {}",
        ..plain(About::Host(|host, Given { reason, by, .. }| Request::Drain { host, drain: true, reason, by }))
    }
    /// Let it run workloads again.
    Undrain {
        name: "undrain",
        path: "/v1/host/undrain",
        words: "undrain {}",
        ..plain(About::Host(|host, Given { reason, by, .. }| Request::Drain { host, drain: false, reason, by }))
    }
    /// Have a host leave and stay out.
    MaintenanceOn {
        name: "maintenance-on",
        path: "/v1/maintenance/on",
        words: "maintenance of {}",
        lasts: true,
        ..plain(About::Host(|host, Given { length, reason, by, .. }| {
            Request::Maintain { host, length: Some(length), reason, by }
        }))
    }
    /// Let it come back.
    MaintenanceOff {
        name: "maintenance-off",
        path: "/v1/maintenance/off",
        words: "end of the maintenance of {}",
        ..plain(About::Host(|host, Given { reason, by, .. }| Request::Maintain { host, length: None, reason, by }))
    }
    /// Stop automatic fencing for a while.
    Disarm {
        name: "disarm",
        path: "/v1/disarm",
        words: "disarm",
        lasts: true,
        ..plain(About::All(|Given { length, reason, by, .. }| Request::Arm { disarmed: length, reason, by }))
    }
    /// Go on with it.
    Arm {
        name: "arm",
        path: "/v1/arm",
        words: "arm",
        ..plain(About::All(|Given { reason, by, .. }| Request::Arm { disarmed: Duration(0), reason, by }))
    }
    /// Stop a workload for good.
    Stop {
        name: "workload-stop",
        path: "/v1/workload/stop",
        words: "stop {}",
        ..plain(About::Workload(|workload, Given { reason, by, .. }| {
            Request::Desire { workload, run: false, reason, by }
        }))
    }
    /// Let it run again.
    Start {
        name: "workload-start",
        path: "/v1/workload/start",
        words: "start {}",
        ..plain(About::Workload(|workload, Given { reason, by, .. }| {
            Request::Desire { workload, run: true, reason, by }
        }))
    }
    /// Move it to another host. Not through the broker: a move begins on the host that runs the workload.
    Move {
        name: "workload-move",
        path: "/v1/workload/move",
        words: "move {}",
        reach: Reach::Page,
        ..plain(About::Workload(|workload, Given { to, reason, by, .. }| {
            Request::Move { workload, to, reason, by }
        }))
    }
    /// Start a workload with a copy that may lack acknowledged writes. Not through the broker: the operator must read first what is lost.
    AcceptLoss {
        name: "workload-accept-loss",
        path: "/v1/workload/accept-loss",
        words: "start {} with a replica that may lack acknowledged writes",
        reach: Reach::Root,
        ..plain(About::Workload(|workload, Given { reason, by, .. }| {
            Request::AcceptLoss { workload, loss: 0, reason, by }
        }))
    }
    /// Make the copy of a workload's data on a host anew. Not through the broker: the host of the copy has to carry it out.
    RebuildCopy {
        name: "copy-rebuild",
        path: "/v1/copy/rebuild",
        words: "rebuild a replica of {}",
        reach: Reach::Root,
        ..plain(About::Workload(|workload, Given { to, reason, by, .. }| {
            Request::RebuildCopy { workload, on: to, reason, by }
        }))
    }
    /// Stop repeating the notifications that were sent so far.
    Acknowledge {
        name: "acknowledge",
        path: "/v1/acknowledge",
        words: "acknowledge the notifications",
        ..plain(About::Jobs(Names::Nothing))
    }
    /// Have a host fall silent and be fenced, as a drill.
    DrillHost {
        name: "drill-host",
        path: "/v1/drill/host",
        words: "drill the loss of host {}",
        warning: Some("This drill silences host `{}`, and the cluster powers it off and on again. Its workloads are killed, and start elsewhere."),
        ..plain(About::Jobs(Names::Host))
    }
    /// Have each link of a host lose its heartbeats in turn, as a drill.
    DrillLink {
        name: "drill-link",
        path: "/v1/drill/link",
        words: "drill the loss of each link of {}",
        ..plain(About::Jobs(Names::Host))
    }
    /// Kill a workload, as a drill.
    DrillWorkload {
        name: "drill-workload",
        path: "/v1/drill/workload",
        words: "drill the crash of workload {}",
        warning: Some("This drill kills workload `{}` without a shutdown. The cluster then starts it again."),
        ..plain(About::Jobs(Names::Workload))
    }
    /// End the running drill, or dismiss the alarm about the last one.
    DrillStop {
        name: "drill-stop",
        path: "/v1/drill/stop",
        words: "end the drill",
        ..plain(About::Jobs(Names::Nothing))
    }
    /// Begin a plan.
    PlanRun {
        name: "plan-run",
        path: "/v1/plan/run",
        words: "run plan {}",
        ..plain(About::Jobs(Names::Plan))
    }
    /// Let a waiting plan go on after its step: the answer is yes, or the step is skipped.
    PlanNext {
        name: "plan-next",
        path: "/v1/plan/next",
        words: "go on with the next step of plan {}",
        ..plain(About::Jobs(Names::Plan))
    }
    /// Let a waiting plan repeat its step.
    PlanAgain {
        name: "plan-again",
        path: "/v1/plan/again",
        words: "repeat the step of plan {}",
        ..plain(About::Jobs(Names::Plan))
    }
    /// Let a waiting plan take its steps back.
    PlanUndo {
        name: "plan-undo",
        path: "/v1/plan/undo",
        words: "undo plan {}",
        ..plain(About::Jobs(Names::Plan))
    }
    /// End a plan where it is.
    PlanStop {
        name: "plan-stop",
        path: "/v1/plan/stop",
        words: "end plan {}",
        ..plain(About::Jobs(Names::Plan))
    }
    /// Tell one agent that a drill is about to lose a host. Not through the broker: a drill tells each member.
    Exempt {
        name: "drill-exempt",
        path: "/v1/drill/exempt",
        words: "do not count a fence of {}",
        reach: Reach::Root,
        lasts: true,
        ..plain(About::Host(|host, Given { length, reason, by, .. }| Request::Exempt { host, length, reason, by }))
    }
    /// Tell it that the drill is over.
    EndExempt {
        name: "drill-exempt-off",
        path: "/v1/drill/exempt-off",
        words: "count fences of {} again",
        reach: Reach::Root,
        ..plain(About::Host(|host, Given { reason, by, .. }| Request::Exempt { host, length: Duration(0), reason, by }))
    }
    /// Kill a workload, which then starts again. Not through the broker: it is the fault of a drill.
    Kill {
        name: "workload-kill",
        path: "/v1/workload/kill",
        words: "kill {}",
        reach: Reach::Root,
        ..plain(About::Workload(|workload, Given { reason, by, .. }| Request::Kill { workload, reason, by }))
    }
    /// Drain all hosts of a site at once.
    SiteAway {
        name: "site-away",
        path: "/v1/site/away",
        words: "move the workloads away from site {}",
        ..plain(About::Site(|site, Given { reason, by, .. }| Request::Site { site, away: true, reason, by }))
    }
    /// Let them run workloads again. `palisade site back` then moves the workloads home.
    SiteBack {
        name: "site-back",
        path: "/v1/site/back",
        words: "let site {} run workloads again",
        ..plain(About::Site(|site, Given { reason, by, .. }| Request::Site { site, away: false, reason, by }))
    }
    /// Restart the database server of one copy. Not through the broker, like the next three: `palisade copy restart` checks each step.
    RestartCopy {
        name: "copy-restart",
        path: "/v1/copy/restart",
        words: "restart the database server of {}",
        reach: Reach::Root,
        ..plain(About::Workload(|workload, given| CopyTask::Restart.request(workload, given)))
    }
    /// Have it read its configuration files.
    ReloadCopy {
        name: "copy-reload",
        path: "/v1/copy/reload",
        words: "reload the database server of {}",
        reach: Reach::Root,
        ..plain(About::Workload(|workload, given| CopyTask::Reload.request(workload, given)))
    }
    /// Have it write its changed pages, so that it stops quickly.
    CheckpointCopy {
        name: "copy-checkpoint",
        path: "/v1/copy/checkpoint",
        words: "make a checkpoint of {}",
        reach: Reach::Root,
        ..plain(About::Workload(|workload, given| CopyTask::Checkpoint.request(workload, given)))
    }
    /// Have the primary go on without a standby that is about to restart.
    ReleaseCopy {
        name: "copy-release",
        path: "/v1/copy/release",
        words: "do not wait for the replica of {}",
        reach: Reach::Root,
        ..plain(About::Workload(|workload, given| CopyTask::Release.request(workload, given)))
    }
    /// Move a workload, and restart its guest if the live migration fails.
    MoveOrRestart {
        name: "workload-move-or-restart",
        path: "/v1/workload/move-or-restart",
        words: "move {}",
        reach: Reach::Page,
        ..plain(About::Workload(|workload, Given { to, reason, by, .. }| Request::MoveOrRestart { workload, to, reason, by }))
    }
    /// Have this host stop its workloads before a shutdown. Not through the broker, like the next one: the plan `power-down` tells each host.
    PowerDown {
        name: "host-power-down",
        path: "/v1/host/power-down",
        words: "stop the workloads of this host before its shutdown",
        reach: Reach::Root,
        lasts: true,
        ..plain(About::All(|Given { length, reason, by, .. }| Request::PowerDown { within: length, reason, by }))
    }
    /// Let it run workloads again.
    EndPowerDown {
        name: "host-power-down-off",
        path: "/v1/host/power-down-off",
        words: "end the power-down of this host",
        reach: Reach::Root,
        ..plain(About::All(|Given { reason, by, .. }| Request::PowerDown { within: Duration(0), reason, by }))
    }
    /// Move the workloads of a site to the other one and back, as a drill.
    DrillSite {
        name: "drill-site",
        path: "/v1/drill/site",
        words: "drill a switchover from site {}",
        warning: Some("This drill moves the workloads of site `{}` to the other site, and back."),
        ..plain(About::Jobs(Names::Site))
    }
    /// Cut a site off from the other one, as a drill.
    DrillSiteCut {
        name: "drill-site-cut",
        path: "/v1/drill/site-cut",
        words: "drill the loss of the link to site {}",
        warning: Some("This drill cuts site `{}` off. Its workloads are killed, start at the other site, and move back afterwards."),
        ..plain(About::Jobs(Names::Site))
    }
    /// Send no notification for a time.
    Mute {
        name: "notify-mute",
        path: "/v1/notify/mute",
        words: "mute the notifications",
        lasts: true,
        warning: Some("No notification is sent for this time, not even about an outage."),
        ..plain(About::Jobs(Names::Nothing))
    }
    /// End that early.
    Unmute {
        name: "notify-unmute",
        path: "/v1/notify/unmute",
        words: "send notifications again",
        ..plain(About::Jobs(Names::Nothing))
    }
    /// Make a backup now. Not through the broker, like the next one: the host that makes the backup has to carry it out.
    BackUp {
        name: "backup-run",
        path: "/v1/backup/run",
        words: "make the backup {}",
        reach: Reach::Page,
        ..plain(About::Jobs(Names::Backup))
    }
    /// Prove the newest backup by restoring it.
    Prove {
        name: "backup-prove",
        path: "/v1/backup/prove",
        words: "test the restore of the backup {}",
        reach: Reach::Page,
        ..plain(About::Jobs(Names::Backup))
    }
    /// Leave a workload where it is, without checks, restarts or moves.
    Unmanage {
        name: "workload-unmanage",
        path: "/v1/workload/unmanage",
        words: "unmanage {}",
        lasts: true,
        ..plain(About::Workload(|workload, Given { length, reason, by, .. }| {
            Request::Unmanage { workload, length: Some(length), reason, by }
        }))
    }
    /// Look after it again.
    Manage {
        name: "workload-manage",
        path: "/v1/workload/manage",
        words: "manage {} again",
        ..plain(About::Workload(|workload, Given { reason, by, .. }| {
            Request::Unmanage { workload, length: None, reason, by }
        }))
    }
    /// Declare that the data on one host supersedes all other copies. Not through the broker: the command that replaces the data gives it.
    NewGeneration {
        name: "copy-new-generation",
        path: "/v1/copy/new-generation",
        words: "begin a new generation of the data of {}",
        reach: Reach::Root,
        ..plain(About::Workload(|workload, Given { to, reason, by, .. }| {
            Request::NewGeneration { workload, on: to, reason, by }
        }))
    }
}

impl Verb {
    /// Whether it is a [`CopyTask`], whose `to` is the host of the copy.
    #[must_use]
    pub fn is_copy_task(self) -> bool {
        matches!(self, Self::RestartCopy | Self::ReloadCopy | Self::CheckpointCopy | Self::ReleaseCopy)
    }

    /// Whether the role `drill` may give it.
    #[must_use]
    pub fn is_drill(self) -> bool {
        matches!(
            self,
            Self::DrillHost
                | Self::DrillLink
                | Self::DrillWorkload
                | Self::DrillSite
                | Self::DrillSiteCut
                | Self::DrillStop
        )
    }

    /// The job that it starts.
    #[must_use]
    pub fn task(self) -> Option<BackupTask> {
        [(Self::BackUp, BackupTask::Save), (Self::Prove, BackupTask::Prove)]
            .into_iter()
            .find_map(|(verb, task)| (verb == self).then_some(task))
    }

    /// The orders that can be given from so far away, by their names.
    #[must_use]
    pub fn within(reach: Reach) -> Vec<(&'static str, Self)> {
        Self::ALL.iter().filter(|verb| verb.reach >= reach).map(|verb| (verb.name, *verb)).collect()
    }
}
