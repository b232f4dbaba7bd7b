//! The orders that operators can give, such as `fence` or `drain`.
//!
//! An order can arrive on the agent's socket, from the web UI, or signed through the broker. So that all of
//! these agree, `orders!` declares each order once: its names, who may give it, and the [`OrderRequest`] that
//! it becomes for the engine.

mod request;

use std::ops::Deref;

use palisade_proto::{Duration, HostId, WorkloadId};
use serde::{Deserialize, Serialize};

use crate::BackupTask;
pub use request::{OrderRequest, ReplicaTask, VerifiedStatement};

/// The fixed properties of one kind of order.
#[derive(Debug)]
pub struct Declaration {
    /// The order's name in a signed command and in `two_operators`.
    pub name: &'static str,
    /// The order's HTTP path on the agent's socket.
    pub path: &'static str,
    /// The text for the audit log, in which `{}` stands for the subject.
    pub journal_template: &'static str,
    /// The channels through which the order can be given.
    pub access: OrderAccess,
    /// Whether the operator has to say how long the order lasts.
    pub has_duration: bool,
    /// The warning that is shown before the order is given. `{}` stands for the subject, whose name the
    /// operator must then type.
    pub warning: Option<&'static str>,
    /// The subject of the order, and how the order becomes a request.
    pub subject: OrderSubject,
}

/// The channels through which an order can be given, from local to remote. Each variant also includes the
/// channels before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OrderAccess {
    /// By root on a host.
    Root,
    /// With a token, in the web UI of a host.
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

/// The kind of object that an order applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubjectKind {
    /// The order has no subject.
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
    /// Returns the kind of object that this order applies to.
    #[must_use]
    pub fn subject_kind(&self) -> SubjectKind {
        match self.subject {
            OrderSubject::Host(_) => SubjectKind::Host,
            OrderSubject::Workload(_) => SubjectKind::Workload,
            OrderSubject::Site(_) => SubjectKind::Site,
            OrderSubject::Cluster(_) => SubjectKind::Nothing,
            OrderSubject::ForJobsService(subject_kind) => subject_kind,
        }
    }

    /// Whether `palisade-jobs` carries the order out.
    #[must_use]
    pub fn is_for_jobs(&self) -> bool {
        matches!(self.subject, OrderSubject::ForJobsService(_))
    }
}

/// The arguments of an order, apart from its subject.
#[derive(Debug)]
pub struct OrderArguments {
    /// The host that a workload moves to, or whose replica the order is about.
    pub target_host: Option<HostId>,
    /// How long the order lasts. Zero for an order without a duration.
    pub duration: Duration,
    /// The reason that the operator has given.
    pub reason: String,
    /// The local user, or the operators who signed.
    pub ordered_by: String,
}

/// The defaults for a declaration: the order may arrive through the broker, has no duration, and needs no
/// warning.
const fn defaults(subject: OrderSubject) -> Declaration {
    Declaration {
        name: "",
        path: "",
        journal_template: "",
        access: OrderAccess::Broker,
        has_duration: false,
        warning: None,
        subject,
    }
}

macro_rules! orders {
    ($( $(#[$doc:meta])* $kind:ident { $($declared:tt)+ } )+) => {
        /// The kind of an operator's order.
        ///
        /// The audit log stores the names of the variants, and recordings store their indexes, so add new
        /// variants at the end.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum OrderKind {
            $( $(#[$doc])* $kind, )+
        }

        impl OrderKind {
            /// All kinds of order.
            pub const ALL: &[Self] = &[$( Self::$kind, )+];
        }

        impl Deref for OrderKind {
            type Target = Declaration;

            fn deref(&self) -> &Declaration {
                match self { $( Self::$kind => const { &Declaration { $($declared)+ } }, )+ }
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
        ..defaults(OrderSubject::Host(|host, OrderArguments { reason, ordered_by, .. }| OrderRequest::Fence { host, reason, ordered_by }))
    }
    /// Let a fenced or quarantined host return.
    Unfence {
        name: "unfence",
        path: "/v1/unfence",
        journal_template: "unfence {}",
        warning: Some(
            "This powers host `{}` on, reconnects its storage and network, and lets it rejoin. First find out why it was fenced.",
        ),
        ..defaults(OrderSubject::Host(|host, OrderArguments { reason, ordered_by, .. }| OrderRequest::Unfence { host, reason, ordered_by }))
    }
    /// Confirm that a host is off, which the operator has checked. Not available through the broker, because
    /// the operator's statement includes details that must be fetched from a host of the cluster.
    Confirm {
        name: "confirm",
        path: "/v1/confirm",
        journal_template: "confirm that {} is off",
        access: OrderAccess::Root,
        warning: Some(
            "You state that host `{}` is off: you have seen that it has no power, and it cannot get any.\n\
             Its workloads then start elsewhere, unless a power device reports `on`. If the host is still running, this destroys data.",
        ),
        ..defaults(OrderSubject::Host(|host, OrderArguments { reason, ordered_by, .. }| {
            OrderRequest::ConfirmDead { host, reason, ordered_by, statement: Ok(None) }
        }))
    }
    /// Move all workloads off a host.
    Drain {
        name: "drain",
        path: "/v1/host/drain",
        journal_template: "drain {}",
        ..defaults(OrderSubject::Host(|host, OrderArguments { reason, ordered_by, .. }| OrderRequest::SetDrain { host, drain: true, reason, ordered_by }))
    }
    /// Let a drained host run workloads again.
    Undrain {
        name: "undrain",
        path: "/v1/host/undrain",
        journal_template: "undrain {}",
        ..defaults(OrderSubject::Host(|host, OrderArguments { reason, ordered_by, .. }| OrderRequest::SetDrain { host, drain: false, reason, ordered_by }))
    }
    /// Take a host out of the cluster for maintenance.
    MaintenanceOn {
        name: "maintenance-on",
        path: "/v1/maintenance/on",
        journal_template: "maintenance of {}",
        has_duration: true,
        ..defaults(OrderSubject::Host(|host, OrderArguments { duration, reason, ordered_by, .. }| {
            OrderRequest::SetMaintenance { host, duration: Some(duration), reason, ordered_by }
        }))
    }
    /// End the maintenance of a host.
    MaintenanceOff {
        name: "maintenance-off",
        path: "/v1/maintenance/off",
        journal_template: "end of the maintenance of {}",
        ..defaults(OrderSubject::Host(|host, OrderArguments { reason, ordered_by, .. }| OrderRequest::SetMaintenance { host, duration: None, reason, ordered_by }))
    }
    /// Stop automatic fencing for a while.
    Disarm {
        name: "disarm",
        path: "/v1/disarm",
        journal_template: "disarm",
        has_duration: true,
        ..defaults(OrderSubject::Cluster(|OrderArguments { duration, reason, ordered_by, .. }| OrderRequest::SetDisarm { disarm_for: duration, reason, ordered_by }))
    }
    /// Resume automatic fencing.
    Arm {
        name: "arm",
        path: "/v1/arm",
        journal_template: "arm",
        ..defaults(OrderSubject::Cluster(|OrderArguments { reason, ordered_by, .. }| OrderRequest::SetDisarm { disarm_for: Duration(0), reason, ordered_by }))
    }
    /// Stop a workload until it is started again.
    Stop {
        name: "workload-stop",
        path: "/v1/workload/stop",
        journal_template: "stop {}",
        ..defaults(OrderSubject::Workload(|workload, OrderArguments { reason, ordered_by, .. }| {
            OrderRequest::SetDesiredState { workload, should_run: false, reason, ordered_by }
        }))
    }
    /// Let a stopped workload run again.
    Start {
        name: "workload-start",
        path: "/v1/workload/start",
        journal_template: "start {}",
        ..defaults(OrderSubject::Workload(|workload, OrderArguments { reason, ordered_by, .. }| {
            OrderRequest::SetDesiredState { workload, should_run: true, reason, ordered_by }
        }))
    }
    /// Move a workload to another host. Not available through the broker, because a move begins on the host
    /// that runs the workload.
    Move {
        name: "workload-move",
        path: "/v1/workload/move",
        journal_template: "move {}",
        access: OrderAccess::WebPage,
        ..defaults(OrderSubject::Workload(|workload, OrderArguments { target_host, reason, ordered_by, .. }| {
            OrderRequest::Move { workload, target_host, reason, ordered_by }
        }))
    }
    /// Start a workload with a replica that may lack acknowledged writes. Not available through the broker,
    /// because the operator must first read what will be lost.
    AcceptLoss {
        name: "workload-accept-loss",
        path: "/v1/workload/accept-loss",
        journal_template: "start {} with a replica that may lack acknowledged writes",
        access: OrderAccess::Root,
        ..defaults(OrderSubject::Workload(|workload, OrderArguments { reason, ordered_by, .. }| {
            OrderRequest::AcceptLoss { workload, generation_nonce: 0, reason, ordered_by }
        }))
    }
    /// Rebuild the replica of a workload's data on one host. Not available through the broker, because that
    /// host has to carry it out.
    #[serde(rename = "rebuild_copy")] RebuildReplica {
        name: "copy-rebuild",
        path: "/v1/copy/rebuild",
        journal_template: "rebuild a replica of {}",
        access: OrderAccess::Root,
        ..defaults(OrderSubject::Workload(|workload, OrderArguments { target_host, reason, ordered_by, .. }| {
            OrderRequest::RebuildReplica { workload, host: target_host, reason, ordered_by }
        }))
    }
    /// Stop repeating the notifications that were sent so far.
    Acknowledge {
        name: "acknowledge",
        path: "/v1/acknowledge",
        journal_template: "acknowledge the notifications",
        ..defaults(OrderSubject::ForJobsService(SubjectKind::Nothing))
    }
    /// Make a host stop sending heartbeats so that it is fenced, as a drill.
    DrillHost {
        name: "drill-host",
        path: "/v1/drill/host",
        journal_template: "drill the loss of host {}",
        warning: Some("This drill makes host `{}` unreachable, and the cluster powers it off and on again. Its workloads are killed, and start elsewhere."),
        ..defaults(OrderSubject::ForJobsService(SubjectKind::Host))
    }
    /// Drop the heartbeats on each link of a host in turn, as a drill.
    DrillLink {
        name: "drill-link",
        path: "/v1/drill/link",
        journal_template: "drill the loss of each link of {}",
        ..defaults(OrderSubject::ForJobsService(SubjectKind::Host))
    }
    /// Kill a workload, as a drill.
    DrillWorkload {
        name: "drill-workload",
        path: "/v1/drill/workload",
        journal_template: "drill the crash of workload {}",
        warning: Some("This drill kills workload `{}` without a shutdown. The cluster then starts it again."),
        ..defaults(OrderSubject::ForJobsService(SubjectKind::Workload))
    }
    /// End the running drill, or dismiss the alarm about the last one.
    DrillStop {
        name: "drill-stop",
        path: "/v1/drill/stop",
        journal_template: "end the drill",
        ..defaults(OrderSubject::ForJobsService(SubjectKind::Nothing))
    }
    /// Begin a plan.
    PlanRun {
        name: "plan-run",
        path: "/v1/plan/run",
        journal_template: "run plan {}",
        ..defaults(OrderSubject::ForJobsService(SubjectKind::Plan))
    }
    /// Continue a waiting plan with its next step. This answers a question with yes, or skips the current
    /// step.
    PlanNext {
        name: "plan-next",
        path: "/v1/plan/next",
        journal_template: "go on with the next step of plan {}",
        ..defaults(OrderSubject::ForJobsService(SubjectKind::Plan))
    }
    /// Let a waiting plan repeat its step.
    PlanAgain {
        name: "plan-again",
        path: "/v1/plan/again",
        journal_template: "repeat the step of plan {}",
        ..defaults(OrderSubject::ForJobsService(SubjectKind::Plan))
    }
    /// Roll back the steps of a waiting plan.
    PlanUndo {
        name: "plan-undo",
        path: "/v1/plan/undo",
        journal_template: "undo plan {}",
        ..defaults(OrderSubject::ForJobsService(SubjectKind::Plan))
    }
    /// Abort a plan without rolling it back.
    PlanStop {
        name: "plan-stop",
        path: "/v1/plan/stop",
        journal_template: "end plan {}",
        ..defaults(OrderSubject::ForJobsService(SubjectKind::Plan))
    }
    /// Exempt the fence of a drill's target from the fence budget, on one agent. Not available through the
    /// broker, because the drill sends it to each member.
    Exempt {
        name: "drill-exempt",
        path: "/v1/drill/exempt",
        journal_template: "do not count a fence of {}",
        access: OrderAccess::Root,
        has_duration: true,
        ..defaults(OrderSubject::Host(|host, OrderArguments { duration, reason, ordered_by, .. }| OrderRequest::ExemptFromFenceBudget { host, duration, reason, ordered_by }))
    }
    /// End a host's exemption from the fence budget.
    EndExempt {
        name: "drill-exempt-off",
        path: "/v1/drill/exempt-off",
        journal_template: "count fences of {} again",
        access: OrderAccess::Root,
        ..defaults(OrderSubject::Host(|host, OrderArguments { reason, ordered_by, .. }| OrderRequest::ExemptFromFenceBudget { host, duration: Duration(0), reason, ordered_by }))
    }
    /// Kill a workload, which then starts again. Only drills use this, so it is not available through the
    /// broker.
    Kill {
        name: "workload-kill",
        path: "/v1/workload/kill",
        journal_template: "kill {}",
        access: OrderAccess::Root,
        ..defaults(OrderSubject::Workload(|workload, OrderArguments { reason, ordered_by, .. }| OrderRequest::Kill { workload, reason, ordered_by }))
    }
    /// Drain all hosts of a site at once.
    SiteAway {
        name: "site-away",
        path: "/v1/site/away",
        journal_template: "move the workloads away from site {}",
        ..defaults(OrderSubject::Site(|site, OrderArguments { reason, ordered_by, .. }| OrderRequest::SetSiteDrain { site, drain: true, reason, ordered_by }))
    }
    /// Let the hosts of a site run workloads again. `palisade site back` then moves the workloads back to
    /// that site.
    SiteBack {
        name: "site-back",
        path: "/v1/site/back",
        journal_template: "let site {} run workloads again",
        ..defaults(OrderSubject::Site(|site, OrderArguments { reason, ordered_by, .. }| OrderRequest::SetSiteDrain { site, drain: false, reason, ordered_by }))
    }
    /// Restart the database server of one replica. This order and the next three are not available through
    /// the broker, because they are steps that `palisade replica restart` checks one by one.
    #[serde(rename = "restart_copy")] RestartReplica {
        name: "copy-restart",
        path: "/v1/copy/restart",
        journal_template: "restart the database server of {}",
        access: OrderAccess::Root,
        ..defaults(OrderSubject::Workload(|workload, arguments| ReplicaTask::Restart.into_request(workload, arguments)))
    }
    /// Make the database server of one replica reload its configuration files.
    #[serde(rename = "reload_copy")] ReloadReplica {
        name: "copy-reload",
        path: "/v1/copy/reload",
        journal_template: "reload the database server of {}",
        access: OrderAccess::Root,
        ..defaults(OrderSubject::Workload(|workload, arguments| ReplicaTask::Reload.into_request(workload, arguments)))
    }
    /// Make the database server of one replica write its changed pages, so that it can stop quickly.
    #[serde(rename = "checkpoint_copy")] CheckpointReplica {
        name: "copy-checkpoint",
        path: "/v1/copy/checkpoint",
        journal_template: "make a checkpoint of {}",
        access: OrderAccess::Root,
        ..defaults(OrderSubject::Workload(|workload, arguments| ReplicaTask::Checkpoint.into_request(workload, arguments)))
    }
    /// Make the primary stop waiting for a standby that is about to restart.
    #[serde(rename = "release_copy")] ReleaseReplica {
        name: "copy-release",
        path: "/v1/copy/release",
        journal_template: "do not wait for the replica of {}",
        access: OrderAccess::Root,
        ..defaults(OrderSubject::Workload(|workload, arguments| ReplicaTask::Release.into_request(workload, arguments)))
    }
    /// Move a workload, and restart its guest if the live migration fails.
    MoveOrRestart {
        name: "workload-move-or-restart",
        path: "/v1/workload/move-or-restart",
        journal_template: "move {}",
        access: OrderAccess::WebPage,
        ..defaults(OrderSubject::Workload(|workload, OrderArguments { target_host, reason, ordered_by, .. }| OrderRequest::MoveOrRestart { workload, target_host, reason, ordered_by }))
    }
    /// Stop this host's workloads before a shutdown. This order and the next are not available through the
    /// broker, because the plan `power-down` sends them to each host.
    PowerDown {
        name: "host-power-down",
        path: "/v1/host/power-down",
        journal_template: "stop the workloads of this host before its shutdown",
        access: OrderAccess::Root,
        has_duration: true,
        ..defaults(OrderSubject::Cluster(|OrderArguments { duration, reason, ordered_by, .. }| OrderRequest::PowerDown { timeout: duration, reason, ordered_by }))
    }
    /// Cancel the power-down, so that this host runs workloads again.
    EndPowerDown {
        name: "host-power-down-off",
        path: "/v1/host/power-down-off",
        journal_template: "end the power-down of this host",
        access: OrderAccess::Root,
        ..defaults(OrderSubject::Cluster(|OrderArguments { reason, ordered_by, .. }| OrderRequest::PowerDown { timeout: Duration(0), reason, ordered_by }))
    }
    /// Move the workloads of a site to the other one and back, as a drill.
    DrillSite {
        name: "drill-site",
        path: "/v1/drill/site",
        journal_template: "drill a switchover from site {}",
        warning: Some("This drill moves the workloads of site `{}` to the other site, and back."),
        ..defaults(OrderSubject::ForJobsService(SubjectKind::Site))
    }
    /// Cut a site off from the other one, as a drill.
    DrillSiteCut {
        name: "drill-site-cut",
        path: "/v1/drill/site-cut",
        journal_template: "drill the loss of the link to site {}",
        warning: Some("This drill cuts site `{}` off. Its workloads are killed, start at the other site, and move back afterwards."),
        ..defaults(OrderSubject::ForJobsService(SubjectKind::Site))
    }
    /// Send no notification for a time.
    Mute {
        name: "notify-mute",
        path: "/v1/notify/mute",
        journal_template: "mute the notifications",
        has_duration: true,
        warning: Some("No notifications are sent during this time, not even about an outage."),
        ..defaults(OrderSubject::ForJobsService(SubjectKind::Nothing))
    }
    /// Send notifications again.
    Unmute {
        name: "notify-unmute",
        path: "/v1/notify/unmute",
        journal_template: "send notifications again",
        ..defaults(OrderSubject::ForJobsService(SubjectKind::Nothing))
    }
    /// Make a backup now. This order and the next are not available through the broker, because the host that
    /// makes the backup has to carry them out.
    BackUp {
        name: "backup-run",
        path: "/v1/backup/run",
        journal_template: "make the backup {}",
        access: OrderAccess::WebPage,
        ..defaults(OrderSubject::ForJobsService(SubjectKind::Backup))
    }
    /// Run a restore test of the newest backup.
    Prove {
        name: "backup-prove",
        path: "/v1/backup/prove",
        journal_template: "test the restore of the backup {}",
        access: OrderAccess::WebPage,
        ..defaults(OrderSubject::ForJobsService(SubjectKind::Backup))
    }
    /// Leave a workload where it is, without checks, restarts or moves.
    Unmanage {
        name: "workload-unmanage",
        path: "/v1/workload/unmanage",
        journal_template: "unmanage {}",
        has_duration: true,
        ..defaults(OrderSubject::Workload(|workload, OrderArguments { duration, reason, ordered_by, .. }| {
            OrderRequest::SetUnmanaged { workload, duration: Some(duration), reason, ordered_by }
        }))
    }
    /// Resume checks, restarts and moves of an unmanaged workload.
    Manage {
        name: "workload-manage",
        path: "/v1/workload/manage",
        journal_template: "manage {} again",
        ..defaults(OrderSubject::Workload(|workload, OrderArguments { reason, ordered_by, .. }| {
            OrderRequest::SetUnmanaged { workload, duration: None, reason, ordered_by }
        }))
    }
    /// Declare that the data on one host supersedes all other replicas. Not available through the broker,
    /// because only the command that replaces the data gives this order.
    NewGeneration {
        name: "copy-new-generation",
        path: "/v1/copy/new-generation",
        journal_template: "begin a new generation of the data of {}",
        access: OrderAccess::Root,
        ..defaults(OrderSubject::Workload(|workload, OrderArguments { target_host, reason, ordered_by, .. }| {
            OrderRequest::NewGeneration { workload, host: target_host, reason, ordered_by }
        }))
    }
}

impl OrderKind {
    /// Whether this order is a [`ReplicaTask`], whose `target_host` is the host of the replica.
    #[must_use]
    pub fn is_replica_task(self) -> bool {
        matches!(
            self,
            Self::RestartReplica | Self::ReloadReplica | Self::CheckpointReplica | Self::ReleaseReplica
        )
    }

    /// Whether this order starts or stops a drill. The web UI's role `drill` may give these orders.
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

    /// Returns the backup task that this order starts, if any.
    #[must_use]
    pub fn backup_task(self) -> Option<BackupTask> {
        if self == Self::BackUp {
            Some(BackupTask::Save)
        } else if self == Self::Prove {
            Some(BackupTask::RestoreTest)
        } else {
            None
        }
    }

    /// Returns the orders that can be given through the channel `access`, with their names.
    #[must_use]
    pub fn available_from(access: OrderAccess) -> Vec<(&'static str, Self)> {
        Self::ALL.iter().filter(|kind| kind.access >= access).map(|kind| (kind.name, *kind)).collect()
    }
}
