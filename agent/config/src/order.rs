//! The orders of operators. `orders!` declares each order once: its names, how it is given, and the [`OrderRequest`] that the engine gets.

mod request;

use std::ops::Deref;

use palisade_proto::{Duration, HostId, WorkloadId};
use serde::{Deserialize, Serialize};

use crate::BackupTask;
pub use request::{OrderRequest, ReplicaTask, VerifiedStatement};

/// Everything about an order that does not change from one time to the next.
#[derive(Debug)]
pub struct Declaration {
    /// Its name in a signed order and in `two_operators`.
    pub name: &'static str,
    /// Its path on the agent's socket.
    pub path: &'static str,
    /// How the journal says it; `{}` is the host or the workload.
    pub journal_template: &'static str,
    /// From how far away it can be given.
    pub access: OrderAccess,
    /// Whether it lasts for a time that the operator names.
    pub has_duration: bool,
    /// The warning before the order. `{}` is the host, whose name must then be typed.
    pub warning: Option<&'static str>,
    /// The subject of the order, and how the order becomes a request.
    pub subject: OrderSubject,
}

/// From how far away an order can be given. Each includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OrderAccess {
    /// By root on a host.
    Root,
    /// With a token, on the page of a host.
    WebPage,
    /// With a signature, through the broker.
    Broker,
}

/// The subject of an order, and how the order becomes a request.
#[derive(Debug)]
pub enum OrderSubject {
    /// One host.
    Host(fn(HostId, OrderArguments) -> OrderRequest),
    /// One workload.
    Workload(fn(WorkloadId, OrderArguments) -> OrderRequest),
    /// One site, by its name.
    Site(fn(String, OrderArguments) -> OrderRequest),
    /// The whole cluster.
    Cluster(fn(OrderArguments) -> OrderRequest),
    /// `palisade-jobs` carries the order out, and the engine never sees it.
    ForJobsService(SubjectKind),
}

/// What the name in an order means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubjectKind {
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
    pub fn subject_kind(&self) -> SubjectKind {
        match self.subject {
            OrderSubject::Host(_) => SubjectKind::Host,
            OrderSubject::Workload(_) => SubjectKind::Workload,
            OrderSubject::Site(_) => SubjectKind::Site,
            OrderSubject::Cluster(_) => SubjectKind::Nothing,
            OrderSubject::ForJobsService(names) => names,
        }
    }

    /// Whether `palisade-jobs` carries the order out.
    #[must_use]
    pub fn is_for_jobs(&self) -> bool {
        matches!(self.subject, OrderSubject::ForJobsService(_))
    }
}

/// The rest of what an operator says.
#[derive(Debug)]
pub struct OrderArguments {
    /// The host that a workload moves to, or whose copy is meant.
    pub target_host: Option<HostId>,
    /// For how long; zero for an order that does not last.
    pub duration: Duration,
    /// The operator's words.
    pub reason: String,
    /// The local user, or the operators who signed.
    pub ordered_by: String,
}

/// The usual: an order that may arrive through the broker, has no duration, and needs no warning.
const fn plain(about: OrderSubject) -> Declaration {
    Declaration {
        name: "",
        path: "",
        journal_template: "",
        access: OrderAccess::Broker,
        has_duration: false,
        warning: None,
        subject: about,
    }
}

macro_rules! orders {
    ($( $(#[$doc:meta])* $verb:ident { $($declared:tt)+ } )+) => {
        /// An order of an operator. Journals keep the names of the variants, and recordings their order: a new one comes last.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum OrderKind {
            $( $(#[$doc])* $verb, )+
        }

        impl OrderKind {
            /// All of them.
            pub const ALL: &[Self] = &[$( Self::$verb, )+];
        }

        impl Deref for OrderKind {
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
        journal_template: "fence {}",
        warning: Some(
            "This powers off host `{}` at once. Its workloads start elsewhere when it is confirmed off.",
        ),
        ..plain(OrderSubject::Host(|host, OrderArguments { reason, ordered_by: by, .. }| OrderRequest::Fence { host, reason, ordered_by: by }))
    }
    /// Let a host return that is kept out.
    Unfence {
        name: "unfence",
        path: "/v1/unfence",
        journal_template: "unfence {}",
        warning: Some(
            "This powers host `{}` on, reconnects its storage and network, and lets it rejoin. First find out why it was fenced.",
        ),
        ..plain(OrderSubject::Host(|host, OrderArguments { reason, ordered_by: by, .. }| OrderRequest::Unfence { host, reason, ordered_by: by }))
    }
    /// Confirm that a host is dead, as the operator has checked. Not through the broker: the statement cites what a host of the cluster knows.
    Confirm {
        name: "confirm",
        path: "/v1/confirm",
        journal_template: "confirm that {} is off",
        access: OrderAccess::Root,
        warning: Some(
            "You state that host `{}` is off: you have seen that it has no power, and it cannot get any.\n\
             Its workloads then start elsewhere, unless a power device reports `on`. If the host still runs, this destroys data.",
        ),
        ..plain(OrderSubject::Host(|host, OrderArguments { reason, ordered_by: by, .. }| {
            OrderRequest::ConfirmDead { host, reason, ordered_by: by, statement: Ok(None) }
        }))
    }
    /// Have a host give its workloads away.
    Drain {
        name: "drain",
        path: "/v1/host/drain",
        journal_template: "drain {}",
        ..plain(OrderSubject::Host(|host, OrderArguments { reason, ordered_by: by, .. }| OrderRequest::SetDrain { host, drain: true, reason, ordered_by: by }))
    }
    /// Let it run workloads again.
    Undrain {
        name: "undrain",
        path: "/v1/host/undrain",
        journal_template: "undrain {}",
        ..plain(OrderSubject::Host(|host, OrderArguments { reason, ordered_by: by, .. }| OrderRequest::SetDrain { host, drain: false, reason, ordered_by: by }))
    }
    /// Have a host leave and stay out.
    MaintenanceOn {
        name: "maintenance-on",
        path: "/v1/maintenance/on",
        journal_template: "maintenance of {}",
        has_duration: true,
        ..plain(OrderSubject::Host(|host, OrderArguments { duration: length, reason, ordered_by: by, .. }| {
            OrderRequest::SetMaintenance { host, duration: Some(length), reason, ordered_by: by }
        }))
    }
    /// Let it come back.
    MaintenanceOff {
        name: "maintenance-off",
        path: "/v1/maintenance/off",
        journal_template: "end of the maintenance of {}",
        ..plain(OrderSubject::Host(|host, OrderArguments { reason, ordered_by: by, .. }| OrderRequest::SetMaintenance { host, duration: None, reason, ordered_by: by }))
    }
    /// Stop automatic fencing for a while.
    Disarm {
        name: "disarm",
        path: "/v1/disarm",
        journal_template: "disarm",
        has_duration: true,
        ..plain(OrderSubject::Cluster(|OrderArguments { duration: length, reason, ordered_by: by, .. }| OrderRequest::SetDisarm { disarm_for: length, reason, ordered_by: by }))
    }
    /// Go on with it.
    Arm {
        name: "arm",
        path: "/v1/arm",
        journal_template: "arm",
        ..plain(OrderSubject::Cluster(|OrderArguments { reason, ordered_by: by, .. }| OrderRequest::SetDisarm { disarm_for: Duration(0), reason, ordered_by: by }))
    }
    /// Stop a workload for good.
    Stop {
        name: "workload-stop",
        path: "/v1/workload/stop",
        journal_template: "stop {}",
        ..plain(OrderSubject::Workload(|workload, OrderArguments { reason, ordered_by: by, .. }| {
            OrderRequest::SetDesiredState { workload, should_run: false, reason, ordered_by: by }
        }))
    }
    /// Let it run again.
    Start {
        name: "workload-start",
        path: "/v1/workload/start",
        journal_template: "start {}",
        ..plain(OrderSubject::Workload(|workload, OrderArguments { reason, ordered_by: by, .. }| {
            OrderRequest::SetDesiredState { workload, should_run: true, reason, ordered_by: by }
        }))
    }
    /// Move it to another host. Not through the broker: a move begins on the host that runs the workload.
    Move {
        name: "workload-move",
        path: "/v1/workload/move",
        journal_template: "move {}",
        access: OrderAccess::WebPage,
        ..plain(OrderSubject::Workload(|workload, OrderArguments { target_host: to, reason, ordered_by: by, .. }| {
            OrderRequest::Move { workload, target_host: to, reason, ordered_by: by }
        }))
    }
    /// Start a workload with a copy that may lack acknowledged writes. Not through the broker: the operator must read first what is lost.
    AcceptLoss {
        name: "workload-accept-loss",
        path: "/v1/workload/accept-loss",
        journal_template: "start {} with a replica that may lack acknowledged writes",
        access: OrderAccess::Root,
        ..plain(OrderSubject::Workload(|workload, OrderArguments { reason, ordered_by: by, .. }| {
            OrderRequest::AcceptLoss { workload, generation_nonce: 0, reason, ordered_by: by }
        }))
    }
    /// Make the copy of a workload's data on a host anew. Not through the broker: the host of the copy has to carry it out.
    #[serde(rename = "rebuild_copy")] RebuildReplica {
        name: "copy-rebuild",
        path: "/v1/copy/rebuild",
        journal_template: "rebuild a replica of {}",
        access: OrderAccess::Root,
        ..plain(OrderSubject::Workload(|workload, OrderArguments { target_host: to, reason, ordered_by: by, .. }| {
            OrderRequest::RebuildReplica { workload, host: to, reason, ordered_by: by }
        }))
    }
    /// Stop repeating the notifications that were sent so far.
    Acknowledge {
        name: "acknowledge",
        path: "/v1/acknowledge",
        journal_template: "acknowledge the notifications",
        ..plain(OrderSubject::ForJobsService(SubjectKind::Nothing))
    }
    /// Have a host fall silent and be fenced, as a drill.
    DrillHost {
        name: "drill-host",
        path: "/v1/drill/host",
        journal_template: "drill the loss of host {}",
        warning: Some("This drill silences host `{}`, and the cluster powers it off and on again. Its workloads are killed, and start elsewhere."),
        ..plain(OrderSubject::ForJobsService(SubjectKind::Host))
    }
    /// Have each link of a host lose its heartbeats in turn, as a drill.
    DrillLink {
        name: "drill-link",
        path: "/v1/drill/link",
        journal_template: "drill the loss of each link of {}",
        ..plain(OrderSubject::ForJobsService(SubjectKind::Host))
    }
    /// Kill a workload, as a drill.
    DrillWorkload {
        name: "drill-workload",
        path: "/v1/drill/workload",
        journal_template: "drill the crash of workload {}",
        warning: Some("This drill kills workload `{}` without a shutdown. The cluster then starts it again."),
        ..plain(OrderSubject::ForJobsService(SubjectKind::Workload))
    }
    /// End the running drill, or dismiss the alarm about the last one.
    DrillStop {
        name: "drill-stop",
        path: "/v1/drill/stop",
        journal_template: "end the drill",
        ..plain(OrderSubject::ForJobsService(SubjectKind::Nothing))
    }
    /// Begin a plan.
    PlanRun {
        name: "plan-run",
        path: "/v1/plan/run",
        journal_template: "run plan {}",
        ..plain(OrderSubject::ForJobsService(SubjectKind::Plan))
    }
    /// Let a waiting plan go on after its step: the answer is yes, or the step is skipped.
    PlanNext {
        name: "plan-next",
        path: "/v1/plan/next",
        journal_template: "go on with the next step of plan {}",
        ..plain(OrderSubject::ForJobsService(SubjectKind::Plan))
    }
    /// Let a waiting plan repeat its step.
    PlanAgain {
        name: "plan-again",
        path: "/v1/plan/again",
        journal_template: "repeat the step of plan {}",
        ..plain(OrderSubject::ForJobsService(SubjectKind::Plan))
    }
    /// Let a waiting plan take its steps back.
    PlanUndo {
        name: "plan-undo",
        path: "/v1/plan/undo",
        journal_template: "undo plan {}",
        ..plain(OrderSubject::ForJobsService(SubjectKind::Plan))
    }
    /// End a plan where it is.
    PlanStop {
        name: "plan-stop",
        path: "/v1/plan/stop",
        journal_template: "end plan {}",
        ..plain(OrderSubject::ForJobsService(SubjectKind::Plan))
    }
    /// Tell one agent that a drill is about to lose a host. Not through the broker: a drill tells each member.
    Exempt {
        name: "drill-exempt",
        path: "/v1/drill/exempt",
        journal_template: "do not count a fence of {}",
        access: OrderAccess::Root,
        has_duration: true,
        ..plain(OrderSubject::Host(|host, OrderArguments { duration: length, reason, ordered_by: by, .. }| OrderRequest::ExemptFromFenceBudget { host, duration: length, reason, ordered_by: by }))
    }
    /// Tell it that the drill is over.
    EndExempt {
        name: "drill-exempt-off",
        path: "/v1/drill/exempt-off",
        journal_template: "count fences of {} again",
        access: OrderAccess::Root,
        ..plain(OrderSubject::Host(|host, OrderArguments { reason, ordered_by: by, .. }| OrderRequest::ExemptFromFenceBudget { host, duration: Duration(0), reason, ordered_by: by }))
    }
    /// Kill a workload, which then starts again. Not through the broker: it is the fault of a drill.
    Kill {
        name: "workload-kill",
        path: "/v1/workload/kill",
        journal_template: "kill {}",
        access: OrderAccess::Root,
        ..plain(OrderSubject::Workload(|workload, OrderArguments { reason, ordered_by: by, .. }| OrderRequest::Kill { workload, reason, ordered_by: by }))
    }
    /// Drain all hosts of a site at once.
    SiteAway {
        name: "site-away",
        path: "/v1/site/away",
        journal_template: "move the workloads away from site {}",
        ..plain(OrderSubject::Site(|site, OrderArguments { reason, ordered_by: by, .. }| OrderRequest::SetSiteDrain { site, drain: true, reason, ordered_by: by }))
    }
    /// Let them run workloads again. `palisade site back` then moves the workloads home.
    SiteBack {
        name: "site-back",
        path: "/v1/site/back",
        journal_template: "let site {} run workloads again",
        ..plain(OrderSubject::Site(|site, OrderArguments { reason, ordered_by: by, .. }| OrderRequest::SetSiteDrain { site, drain: false, reason, ordered_by: by }))
    }
    /// Restart the database server of one copy. Not through the broker, like the next three: `palisade copy restart` checks each step.
    #[serde(rename = "restart_copy")] RestartReplica {
        name: "copy-restart",
        path: "/v1/copy/restart",
        journal_template: "restart the database server of {}",
        access: OrderAccess::Root,
        ..plain(OrderSubject::Workload(|workload, given| ReplicaTask::Restart.into_request(workload, given)))
    }
    /// Have it read its configuration files.
    #[serde(rename = "reload_copy")] ReloadReplica {
        name: "copy-reload",
        path: "/v1/copy/reload",
        journal_template: "reload the database server of {}",
        access: OrderAccess::Root,
        ..plain(OrderSubject::Workload(|workload, given| ReplicaTask::Reload.into_request(workload, given)))
    }
    /// Have it write its changed pages, so that it stops quickly.
    #[serde(rename = "checkpoint_copy")] CheckpointReplica {
        name: "copy-checkpoint",
        path: "/v1/copy/checkpoint",
        journal_template: "make a checkpoint of {}",
        access: OrderAccess::Root,
        ..plain(OrderSubject::Workload(|workload, given| ReplicaTask::Checkpoint.into_request(workload, given)))
    }
    /// Have the primary go on without a standby that is about to restart.
    #[serde(rename = "release_copy")] ReleaseReplica {
        name: "copy-release",
        path: "/v1/copy/release",
        journal_template: "do not wait for the replica of {}",
        access: OrderAccess::Root,
        ..plain(OrderSubject::Workload(|workload, given| ReplicaTask::Release.into_request(workload, given)))
    }
    /// Move a workload, and restart its guest if the live migration fails.
    MoveOrRestart {
        name: "workload-move-or-restart",
        path: "/v1/workload/move-or-restart",
        journal_template: "move {}",
        access: OrderAccess::WebPage,
        ..plain(OrderSubject::Workload(|workload, OrderArguments { target_host: to, reason, ordered_by: by, .. }| OrderRequest::MoveOrRestart { workload, target_host: to, reason, ordered_by: by }))
    }
    /// Have this host stop its workloads before a shutdown. Not through the broker, like the next one: the plan `power-down` tells each host.
    PowerDown {
        name: "host-power-down",
        path: "/v1/host/power-down",
        journal_template: "stop the workloads of this host before its shutdown",
        access: OrderAccess::Root,
        has_duration: true,
        ..plain(OrderSubject::Cluster(|OrderArguments { duration: length, reason, ordered_by: by, .. }| OrderRequest::PowerDown { timeout: length, reason, ordered_by: by }))
    }
    /// Let it run workloads again.
    EndPowerDown {
        name: "host-power-down-off",
        path: "/v1/host/power-down-off",
        journal_template: "end the power-down of this host",
        access: OrderAccess::Root,
        ..plain(OrderSubject::Cluster(|OrderArguments { reason, ordered_by: by, .. }| OrderRequest::PowerDown { timeout: Duration(0), reason, ordered_by: by }))
    }
    /// Move the workloads of a site to the other one and back, as a drill.
    DrillSite {
        name: "drill-site",
        path: "/v1/drill/site",
        journal_template: "drill a switchover from site {}",
        warning: Some("This drill moves the workloads of site `{}` to the other site, and back."),
        ..plain(OrderSubject::ForJobsService(SubjectKind::Site))
    }
    /// Cut a site off from the other one, as a drill.
    DrillSiteCut {
        name: "drill-site-cut",
        path: "/v1/drill/site-cut",
        journal_template: "drill the loss of the link to site {}",
        warning: Some("This drill cuts site `{}` off. Its workloads are killed, start at the other site, and move back afterwards."),
        ..plain(OrderSubject::ForJobsService(SubjectKind::Site))
    }
    /// Send no notification for a time.
    Mute {
        name: "notify-mute",
        path: "/v1/notify/mute",
        journal_template: "mute the notifications",
        has_duration: true,
        warning: Some("No notification is sent for this time, not even about an outage."),
        ..plain(OrderSubject::ForJobsService(SubjectKind::Nothing))
    }
    /// End that early.
    Unmute {
        name: "notify-unmute",
        path: "/v1/notify/unmute",
        journal_template: "send notifications again",
        ..plain(OrderSubject::ForJobsService(SubjectKind::Nothing))
    }
    /// Make a backup now. Not through the broker, like the next one: the host that makes the backup has to carry it out.
    BackUp {
        name: "backup-run",
        path: "/v1/backup/run",
        journal_template: "make the backup {}",
        access: OrderAccess::WebPage,
        ..plain(OrderSubject::ForJobsService(SubjectKind::Backup))
    }
    /// Prove the newest backup by restoring it.
    Prove {
        name: "backup-prove",
        path: "/v1/backup/prove",
        journal_template: "test the restore of the backup {}",
        access: OrderAccess::WebPage,
        ..plain(OrderSubject::ForJobsService(SubjectKind::Backup))
    }
    /// Leave a workload where it is, without checks, restarts or moves.
    Unmanage {
        name: "workload-unmanage",
        path: "/v1/workload/unmanage",
        journal_template: "unmanage {}",
        has_duration: true,
        ..plain(OrderSubject::Workload(|workload, OrderArguments { duration: length, reason, ordered_by: by, .. }| {
            OrderRequest::SetUnmanaged { workload, duration: Some(length), reason, ordered_by: by }
        }))
    }
    /// Look after it again.
    Manage {
        name: "workload-manage",
        path: "/v1/workload/manage",
        journal_template: "manage {} again",
        ..plain(OrderSubject::Workload(|workload, OrderArguments { reason, ordered_by: by, .. }| {
            OrderRequest::SetUnmanaged { workload, duration: None, reason, ordered_by: by }
        }))
    }
    /// Declare that the data on one host supersedes all other copies. Not through the broker: the command that replaces the data gives it.
    NewGeneration {
        name: "copy-new-generation",
        path: "/v1/copy/new-generation",
        journal_template: "begin a new generation of the data of {}",
        access: OrderAccess::Root,
        ..plain(OrderSubject::Workload(|workload, OrderArguments { target_host: to, reason, ordered_by: by, .. }| {
            OrderRequest::NewGeneration { workload, host: to, reason, ordered_by: by }
        }))
    }
}

impl OrderKind {
    /// Whether it is a [`ReplicaTask`], whose `target_host` is the host of the copy.
    #[must_use]
    pub fn is_replica_task(self) -> bool {
        matches!(
            self,
            Self::RestartReplica | Self::ReloadReplica | Self::CheckpointReplica | Self::ReleaseReplica
        )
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
    pub fn backup_task(self) -> Option<BackupTask> {
        [(Self::BackUp, BackupTask::Save), (Self::Prove, BackupTask::RestoreTest)]
            .into_iter()
            .find_map(|(verb, task)| (verb == self).then_some(task))
    }

    /// The orders that can be given from so far away, by their names.
    #[must_use]
    pub fn available_from(reach: OrderAccess) -> Vec<(&'static str, Self)> {
        Self::ALL.iter().filter(|verb| verb.access >= reach).map(|verb| (verb.name, *verb)).collect()
    }
}
