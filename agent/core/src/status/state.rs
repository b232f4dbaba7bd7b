//! The state enums that appear in a status. Each state has a fixed name in JSON, metrics and tables.
//!
//! During an upgrade, a host with a later release may report a state that this release does not know. Such a
//! state is preserved as `Other`, so that it can be displayed and passed on, and never equals a known state.

/// Declares an enum whose variants are serialised as the given names, with an extra variant `Other` for any
/// unknown name.
#[macro_export]
macro_rules! states {
    ($(#[$enum_attribute:meta])* $visibility:vis $name:ident { $($(#[$variant_attribute:meta])* $state:ident = $serialised_name:literal,)+ }) => {
        $(#[$enum_attribute])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        $visibility enum $name {
            $($(#[$variant_attribute])* $state,)+
            /// A state that this release does not know, with its serialised name.
            Other(String),
        }

        impl $name {
            /// Returns the serialised name of the state.
            #[must_use]
            $visibility fn name(&self) -> &str {
                match self {
                    $(Self::$state => $serialised_name,)+
                    Self::Other(serialised_name) => serialised_name,
                }
            }
        }

        /// The default is an empty name, which means that no state has been reported.
        impl Default for $name {
            fn default() -> Self {
                Self::Other(String::new())
            }
        }

        impl From<&str> for $name {
            fn from(serialised_name: &str) -> Self {
                match serialised_name {
                    $($serialised_name => Self::$state,)+
                    other => Self::Other(other.to_owned()),
                }
            }
        }

        impl ::std::fmt::Display for $name {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                f.pad(self.name())
            }
        }

        impl ::serde::Serialize for $name {
            fn serialize<S: ::serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.name())
            }
        }

        impl<'de> ::serde::Deserialize<'de> for $name {
            fn deserialize<D: ::serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let serialised_name: String = ::serde::Deserialize::deserialize(deserializer)?;
                Ok(Self::from(serialised_name.as_str()))
            }
        }
    };
}

states! {
    /// The state of a host, as the reporting host sees it.
    pub HostState {
        /// The host is a reachable member of the cluster.
        Member = "member",
        /// The host's agent is running, but has not been admitted to the cluster yet.
        Joining = "joining",
        /// The host is unreachable, and may still be running workloads.
        Suspect = "suspect",
        /// The host is being fenced.
        Fencing = "fencing",
        /// The host has been cut off from storage or the network, but may still be running.
        Isolated = "isolated",
        /// The host is confirmed to be running no workloads.
        Dead = "dead",
        /// The host has announced that it has left the cluster.
        Left = "left",
        /// The host's agent is restarting, and its workloads keep running.
        Away = "away",
        /// No heartbeat has ever arrived from the host.
        Unheard = "unheard",
        /// An operator has taken the host out of the cluster for maintenance.
        Maintenance = "maintenance",
    }
}

impl HostState {
    /// Whether the host is known to run no workloads, and does not vote.
    #[must_use]
    pub fn is_out_of_cluster(&self) -> bool {
        matches!(self, Self::Dead | Self::Left | Self::Maintenance)
    }

    /// Whether the host is an unreachable member that has not been confirmed off yet.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        matches!(self, Self::Suspect | Self::Fencing | Self::Isolated)
    }
}

states! {
    /// The health of a host, as that host reports it.
    pub HostHealth {
        /// No health probe is failing.
        Healthy = "healthy",
        /// A probe is degraded, or the agent is not getting enough CPU time.
        Degraded = "degraded",
        /// A probe has failed.
        Failed = "failed",
    }
}

states! {
    /// The state that operators have requested for a workload.
    pub DesiredState {
        /// The workload should run on one host.
        Running = "running",
        /// The workload should not run on any host.
        Stopped = "stopped",
    }
}

states! {
    /// The state of a workload on the reporting host.
    pub LocalWorkloadState {
        /// The workload is not running on this host.
        Stopped = "stopped",
        /// This host has announced to the others that it is about to start the workload.
        Claimed = "claimed",
        /// This host is starting the workload.
        Starting = "starting",
        /// The workload is running on this host.
        Running = "running",
        /// The workload's virtual machine is on this host, and is paused.
        Paused = "paused",
        /// This host is stopping the workload.
        Stopping = "stopping",
        /// The workload has failed too often on this host, and is not running here.
        Failed = "failed",
        /// The agent has just started, and has not checked the workload yet.
        Unread = "not looked at",
        /// The agent cannot determine whether the workload is running.
        Unknown = "unknown",
    }
}

states! {
    /// Whether other hosts can connect to a running workload.
    pub PeerCheckState {
        /// No other host has tried to connect since the workload started.
        Waiting = "waiting",
        /// At least one other host can connect, including every host that could connect before.
        Reached = "reached",
        /// No other host has ever been able to connect.
        NeverReached = "never_reached",
        /// A host that could connect before has failed its latest attempt. The failure may be temporary.
        Failing = "failing",
        /// A host that could connect before no longer can.
        Lost = "lost",
    }
}

states! {
    /// The result of a running workload's health checks.
    pub CheckState {
        /// The workload has not answered since it started.
        Waiting = "waiting",
        /// The workload has passed its last check.
        Answers = "answers",
        /// The workload has failed its last check, but has not reached the failure threshold.
        Failing = "failing",
        /// The workload has failed too many checks in a row.
        Hangs = "hangs",
        /// The check itself does not work.
        Unknown = "unknown",
    }
}

states! {
    /// The state of one host's replica of a workload's data.
    pub ReplicaRole {
        /// The replica accepts writes.
        Primary = "primary",
        /// The replica is consistent, and does not accept writes.
        Standby = "standby",
        /// The replica is still being created.
        Partial = "partial",
        /// The host has no replica.
        Absent = "absent",
        /// The host has not reported the state of its replica.
        Unknown = "unknown",
    }
}

impl ReplicaRole {
    /// Whether a workload could start from the replica, even though it may lack the latest writes.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        matches!(self, Self::Primary | Self::Standby)
    }
}

states! {
    /// The state of a background activity: a failover drill, a plan (an automated runbook), notifications or
    /// backup retention.
    pub NoteState {
        /// A drill or plan is in progress.
        Running = "running",
        /// A plan or notification is waiting for an operator.
        Waiting = "waiting",
        /// All steps of a plan are done.
        Done = "done",
        /// All steps of a plan have been rolled back.
        Undone = "undone",
        /// An operator has stopped a plan.
        Stopped = "stopped",
        /// A drill has passed.
        Passed = "passed",
        /// A drill has no result, because no client was able to measure the outage.
        NoData = "no data",
        /// A drill has failed.
        Failed = "failed",
        /// A drill was ended early, or did not begin.
        Aborted = "aborted",
        /// The next drill has been scheduled.
        Scheduled = "scheduled",
        /// No drill is scheduled.
        Unscheduled = "none",
        /// No notification is waiting to be acknowledged.
        Quiet = "quiet",
        /// An operator has muted the notifications.
        Muted = "muted",
        /// Backups have shrunk unexpectedly, so old ones are kept until an operator accepts the new size.
        Held = "held",
        /// Old backups are removed as configured.
        Normal = "normal",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_state_keeps_its_name_and_is_not_treated_as_safe() {
        let unknown_state = HostState::from("hibernating");
        assert_eq!(format!("{unknown_state:>12}"), " hibernating");
        assert!(!unknown_state.is_out_of_cluster() && !ReplicaRole::from("witness").is_usable());
    }
}
