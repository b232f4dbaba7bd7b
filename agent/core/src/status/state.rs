//! The states in a status. Each one is a word in JSON, in metrics and in tables.
//!
//! A host of a later release may report a word that this release does not know. That word is kept and written again, and it never counts
//! as one of the known states.

/// Declares an enum of states with their words, and a variant `Other` for any other word.
#[macro_export]
macro_rules! states {
    ($(#[$about:meta])* $visibility:vis $name:ident { $($(#[$meaning:meta])* $state:ident = $word:literal,)+ }) => {
        $(#[$about])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        $visibility enum $name {
            $($(#[$meaning])* $state,)+
            /// A state that this release does not know, with its word.
            Other(String),
        }

        impl $name {
            /// The word for this state.
            #[must_use]
            $visibility fn name(&self) -> &str {
                match self {
                    $(Self::$state => $word,)+
                    Self::Other(word) => word,
                }
            }
        }

        /// No state has been reported.
        impl Default for $name {
            fn default() -> Self {
                Self::Other(String::new())
            }
        }

        impl From<&str> for $name {
            fn from(word: &str) -> Self {
                match word {
                    $($word => Self::$state,)+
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
                let word: String = ::serde::Deserialize::deserialize(deserializer)?;
                Ok(Self::from(word.as_str()))
            }
        }
    };
}

states! {
    /// The state of a host, as the reporting host sees it.
    pub HostState {
        /// It is in the view of the reporting host.
        Member = "member",
        /// Its agent runs, and has not been admitted yet.
        Joining = "joining",
        /// It is unreachable, and may still run workloads.
        Suspect = "suspect",
        /// The reporting host is fencing it.
        Fencing = "fencing",
        /// It is cut off from storage or network. Its power is not proven off yet.
        Isolated = "isolated",
        /// It is proven to run nothing.
        Dead = "dead",
        /// It has reported that it left the cluster.
        Left = "left",
        /// Its agent restarts, and its workloads keep running.
        Away = "away",
        /// The reporting host has never heard it.
        Unheard = "unheard",
        /// It is out of the cluster for a maintenance.
        Maintenance = "maintenance",
    }
}

impl HostState {
    /// Whether the host is known to run no workloads, and does not vote.
    #[must_use]
    pub fn is_out_of_cluster(&self) -> bool {
        matches!(self, Self::Dead | Self::Left | Self::Maintenance)
    }

    /// Whether the host was a member, is unreachable, and is not proven off yet.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        matches!(self, Self::Suspect | Self::Fencing | Self::Isolated)
    }
}

states! {
    /// The health of a host, as that host reports it.
    pub HostHealth {
        /// No probe fails.
        Healthy = "healthy",
        /// A probe is degraded, or the agent gets too little processor time.
        Degraded = "degraded",
        /// A probe has failed.
        Failed = "failed",
    }
}

states! {
    /// The state that operators have ordered for a workload.
    pub DesiredState {
        /// One host is to run it.
        Running = "running",
        /// No host is to run it.
        Stopped = "stopped",
    }
}

states! {
    /// The state of a workload on the reporting host.
    pub LocalWorkloadState {
        /// It does not run on this host.
        Stopped = "stopped",
        /// This host has told the others that it is going to start it.
        Claimed = "claimed",
        /// This host is starting it.
        Starting = "starting",
        /// It runs on this host.
        Running = "running",
        /// Its guest is on this host, and is paused.
        Paused = "paused",
        /// This host is stopping it.
        Stopping = "stopping",
        /// It has failed on this host, and does not run there.
        Failed = "failed",
        /// The agent has just started, and has not read the state yet.
        Unread = "not looked at",
        /// The agent cannot find out whether it runs.
        Unknown = "unknown",
    }
}

states! {
    /// Whether other hosts can connect to a running workload.
    pub PeerCheckState {
        /// No other host has been asked since the start.
        Waiting = "waiting",
        /// Another host connects, and so does each one that used to.
        Reached = "reached",
        /// No other host connects, and none ever has.
        NeverReached = "never_reached",
        /// A host that used to connect has just failed, which may pass.
        Failing = "failing",
        /// A host that used to connect no longer does.
        Lost = "lost",
    }
}

states! {
    /// The result of the checks of a running workload.
    pub CheckState {
        /// It has not answered since its start.
        Waiting = "waiting",
        /// It has passed its last check.
        Answers = "answers",
        /// It has failed its last check, but too few checks in a row to count as hung.
        Failing = "failing",
        /// It has failed too many checks in a row.
        Hangs = "hangs",
        /// The check itself does not work.
        Unknown = "unknown",
    }
}

states! {
    /// The state of one host's copy of a workload's data.
    pub ReplicaRole {
        /// It accepts the writes.
        Primary = "primary",
        /// It is consistent, and accepts no writes.
        Standby = "standby",
        /// It is being made.
        Partial = "partial",
        /// The host has no copy.
        Absent = "absent",
        /// The host does not report its copy.
        Unknown = "unknown",
    }
}

impl ReplicaRole {
    /// Whether a workload could start with the copy, even if the copy lacks the newest writes.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        matches!(self, Self::Primary | Self::Standby)
    }
}

states! {
    /// The state in the head of a note.
    pub NoteState {
        /// A drill or a plan is under way.
        Running = "running",
        /// A plan or a notification waits for an operator.
        Waiting = "waiting",
        /// All steps of a plan are done.
        Done = "done",
        /// All steps of a plan were taken back.
        Undone = "undone",
        /// An operator has ended a plan.
        Stopped = "stopped",
        /// A drill has passed.
        Passed = "passed",
        /// No client could measure a drill.
        NoData = "no data",
        /// A drill has failed.
        Failed = "failed",
        /// A drill was ended early, or did not begin.
        Aborted = "aborted",
        /// The time of the next drill is set.
        Scheduled = "scheduled",
        /// No drill is scheduled.
        Unscheduled = "none",
        /// No notification waits for an acknowledgement.
        Quiet = "quiet",
        /// An operator has muted the notifications.
        Muted = "muted",
        /// No old backup is removed until an operator accepts that the backups have shrunk.
        Held = "held",
        /// Old backups are removed as configured.
        Normal = "normal",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_of_a_later_release_keeps_its_word_and_proves_nothing() {
        let later = HostState::from("hibernating");
        assert_eq!(format!("{later:>12}"), " hibernating");
        assert!(!later.is_out_of_cluster() && !ReplicaRole::from("witness").is_usable());
    }
}
