//! Builds the status report that `palisade status` and the local API show: the state of the cluster, its
//! hosts and its workloads, as this host sees it.
//!
//! The report is derived from the engine's own state and from the last heartbeat of each peer. Some fields
//! need facts that the engine does not have, such as how long a host has been in its state. The engine leaves
//! these fields empty for the daemon to fill in.
//!
//! An *incarnation* is one membership of a host, which ends when the host reboots or leaves. A host is *busy*
//! with a workload from the moment it claims the workload (announces that it will start it) until the
//! workload has stopped.

use std::collections::BTreeMap;

use palisade_config::{Host, Workload};
use palisade_ladder::DeviceId;
use palisade_proto::message::{HealthClass, MemberPresence};
use palisade_proto::{Heartbeat, HostId, Incarnation, Time, WorkloadId};

use crate::action::ServiceHealth;
use crate::engine::Engine;
use crate::engine::workloads::WorkloadPhase;
use crate::status::{
    AddressStatus, CheckState, CheckStatus, DesiredState, FencePathStatus, HostHealth, HostPartsStatus,
    HostState, HostStatus, JournalStatus, LocalWorkloadState, OutageTolerance, PinnedTo, Status,
    UnhealthyProbeStatus, WitnessStatus, WorkloadStatus,
};

/// The reason why a host is busy with a workload.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BusyReason {
    Running,
    /// The host has claimed the workload, or is starting it.
    Starting,
    /// The host is stopping the workload, or has not checked yet whether the workload is running.
    StoppingOrUnchecked,
}

// The cluster as a whole.
impl Engine {
    /// Returns the status of the cluster as this host sees it at `now`.
    #[must_use]
    pub fn status(&self, now: Time) -> Status {
        let is_quorate = self.is_quorate(now);
        let coordinator = if is_quorate { self.quorum.view().first() } else { None };
        let quorum_lost_since = if is_quorate { None } else { self.quorum.lost_since() };
        let (dead, former_incarnations) = self.dead_and_former_incarnations();
        let (alarms, alarm_codes) = self.alarms.messages_and_statuses();
        let memory_left = self.guest_memory_left();

        Status {
            cluster: self.cluster.name.clone(),
            host: self.host_name(self.me.host).to_owned(),
            incarnation: self.me.id.to_string(),
            admitted: self.is_admitted(),
            quorate: is_quorate,
            no_quorum_for_ms: quorum_lost_since.map(|since| now.since(since).0),
            cold_start_id: self
                .membership
                .cold_start_id()
                .map(|id| format!("{} at {}", self.host_name(id.decider.host), id.epoch)),
            coordinator: coordinator.map(|coordinator| self.host_name(coordinator.host).to_owned()),
            view: self.host_names_of_incarnations(self.quorum.view().iter().copied()),
            electorate: self.host_names_of_incarnations(self.electorate.voters().iter().copied()),
            dead: self.host_names_of_incarnations(dead),
            former_incarnations: self.host_names_of_incarnations(former_incarnations),
            hosts: self.cluster.hosts.iter().map(|host| self.host_status(host, now)).collect(),
            sites: self.cluster.sites.iter().map(|site| self.site_status(site)).collect(),
            workloads: self
                .cluster
                .workloads
                .iter()
                .map(|workload| self.workload_status(workload, memory_left, now))
                .collect(),
            witness: self.witness_status(now),
            memory_for_guests: self.memory_for_guests(),
            stranded_workloads: self
                .stranded_if_host_lost()
                .into_iter()
                .filter_map(|id| Some(self.cluster.workload(id)?.name.clone()))
                .collect(),
            fence_paths: self.fence_path_statuses(now),
            not_armed_reasons: self.autostart_reasons(),
            journal: JournalStatus {
                is_writable: self.health.journal_error().is_none(),
                error: self.health.journal_error().cloned(),
            },
            disarmed_remaining_ms: self.disarm_time_left(now).map(|remaining| remaining.0),
            disarm_unacknowledged_by: self.host_names_of_incarnations(self.members_unaware_of_disarm()),
            outage_tolerance: self.outage_tolerance_status(),
            unhealthy_probes: self
                .unhealthy_probes()
                .map(|(probe, unhealthy)| UnhealthyProbeStatus {
                    probe: probe.name.clone(),
                    level: probe.level,
                    verdict: unhealthy.verdict,
                    policy: probe.on_failure,
                    reason: unhealthy.reason.clone(),
                    last_sample_verdict: Some(unhealthy.last_sample_verdict),
                })
                .collect(),
            alarms,
            alarm_codes,
            budget_exemption: self.budget_exemption_status(now),
            power_down: self.power_down_status(now),
            // The engine does not have the facts for the remaining fields.
            version: None,
            jobs: Vec::new(),
            notes: Vec::new(),
            coverage: None,
            host_parts: HostPartsStatus::default(),
        }
    }

    /// Returns the result of the last connection test for each fence device that this host is configured to
    /// reach.
    fn fence_path_statuses(&self, now: Time) -> Vec<FencePathStatus> {
        let age_ms = |time: Time| now.since(time).0;
        (0u16..)
            .zip(&self.cluster.devices)
            .filter(|(_, device)| self.cluster.can_reach_device(self.me.host, device))
            .map(|(index, device)| {
                let test = self.fences.path_test(DeviceId(index));
                FencePathStatus {
                    device: device.name.clone(),
                    fenced_host: self.host_name(device.target_host).to_owned(),
                    verified_ago_ms: test.and_then(|test| test.last_success_at).map(age_ms),
                    tested_ago_ms: test.and_then(|test| test.tested_at).map(age_ms),
                    error: test.and_then(|test| test.error.clone()),
                }
            })
            .collect()
    }

    /// Returns how long a network outage may last without harm, or `None` for a cluster of a single host.
    fn outage_tolerance_status(&self) -> Option<OutageTolerance> {
        if self.cluster.hosts.len() <= 1 {
            return None;
        }
        let tolerance = self.cluster.outage_tolerance();
        let mut sentences =
            vec![format!("A host may be unreachable for {} without harm", tolerance.one_host_cut_off)];
        if self.cluster.hosts.iter().all(|host| host.link_addresses.len() > 1) {
            sentences.push("The loss of one link does no harm".to_owned());
        }
        let limit = tolerance.all_hosts_cut_off.map(|time| format!(" for {time}")).unwrap_or_default();
        sentences.push(format!("If the whole network fails, workloads keep running{limit}"));
        // The configuration's own description lists the same limits, and may continue with advice.
        sentences.extend(tolerance.to_string().split_once(". ").map(|(_, advice)| advice.to_owned()));
        Some(OutageTolerance {
            one_host_cut_off_ms: tolerance.one_host_cut_off.0,
            all_hosts_cut_off_ms: tolerance.all_hosts_cut_off.map(|time| time.0),
            description: sentences.join(". "),
        })
    }

    pub(super) fn witness_status(&self, now: Time) -> WitnessStatus {
        WitnessStatus {
            configured: self.cluster.witness.is_some(),
            answered_ago_ms: self.witness.last_answer_at().map(|time| now.since(time).0),
            // A host that is the only voter also holds the witness's vote, but does not depend on it.
            granting: self.quorum.has_witness_vote() && self.electorate.voters().len() > 1,
            unanswered_for_ms: self.witness.unanswered_since().map(|since| now.since(since).0),
            rejects_cluster: self.witness.is_rejecting(),
        }
    }

    /// Splits the dead incarnations into two lists. The first has the last incarnation of each host that is
    /// still dead, and the second has the incarnations that a newer one has replaced.
    fn dead_and_former_incarnations(&self) -> (Vec<Incarnation>, Vec<Incarnation>) {
        // A host that was removed from the configuration is left out, because its name is no longer known.
        let all_dead: Vec<Incarnation> = self
            .dead_incarnations()
            .filter(|incarnation| self.cluster.host(incarnation.host).is_some())
            .collect();

        let mut still_dead = Vec::new();
        let mut former = Vec::new();
        for (index, incarnation) in all_dead.iter().enumerate() {
            let has_died_again = all_dead.iter().skip(index + 1).any(|later| later.host == incarnation.host);
            if !has_died_again && self.is_known_dead(incarnation.host) {
                still_dead.push(*incarnation);
            } else {
                former.push(*incarnation);
            }
        }
        (still_dead, former)
    }

    /// Whether an incarnation of `host` is proven dead, and no other incarnation is known that could be
    /// alive.
    fn is_known_dead(&self, host: HostId) -> bool {
        let last_sender_may_be_alive =
            self.last_accepted(host).is_some_and(|last| !self.electorate.is_dead(last.heartbeat.from));
        host != self.me.host
            && !last_sender_may_be_alive
            && !self.is_host_living_voter(host)
            && self.electorate.deaths().iter().any(|death| death.incarnation.host == host)
    }

    fn host_names_of_incarnations(&self, incarnations: impl IntoIterator<Item = Incarnation>) -> Vec<String> {
        incarnations.into_iter().map(|incarnation| self.host_name(incarnation.host).to_owned()).collect()
    }
}

// Hosts.
impl Engine {
    pub(super) fn host_status(&self, host: &Host, now: Time) -> HostStatus {
        let id = host.id;
        let is_local = id == self.me.host;
        let last_accepted = self.last_accepted(id);
        let living_voter = self.living_incarnation_of_host(id);
        let incarnation = if is_local {
            Some(self.me)
        } else {
            let last_sender = last_accepted.map(|last| last.heartbeat.from);
            last_sender.or(living_voter).or_else(|| self.electorate.incarnations_of(id).next())
        };
        let last_heartbeat = incarnation.and_then(|incarnation| self.heartbeat_of(incarnation));
        let recent_heartbeat = incarnation.and_then(|incarnation| self.recent_heartbeat_of(incarnation));

        let state = self.host_state(id, recent_heartbeat);
        let is_rebooting = state == HostState::Dead && self.is_rebooting(id);
        let health = if is_local {
            Some(self.own_health())
        } else {
            recent_heartbeat.map(|heartbeat| heartbeat.health)
        };
        let watchdog_bound = if is_local {
            Some(self.advertised_watchdog_bound())
        } else {
            last_heartbeat.map(|heartbeat| heartbeat.watchdog_bound)
        };
        let is_busy_with = |workload: &Workload| {
            if is_local {
                self.workloads.local_phases().contains_key(&workload.id)
            } else {
                self.was_last_reported_busy(id, workload.id)
            }
        };

        let lost_member = living_voter.filter(|voter| self.needs_fencing(*voter) && self.is_quorate(now));
        let unconfirmed_reason = match lost_member {
            Some(member) if self.is_coordinator(now) => self.not_proven_dead_reason(member),
            Some(_) | None => None,
        };
        let ms_until = |time: Time| time.since(now).0;

        HostStatus {
            name: host.name.clone(),
            id: id.number(),
            site: host.site.clone(),
            state,
            has_left: self.has_left(id),
            is_rebooting,
            drained: self.is_drained(id),
            maintenance_remaining_ms: self.maintenance_time_left(id, now).map(|remaining| remaining.0),
            unconfirmed_reason,
            next_fence_in_ms: lost_member.and_then(|member| self.next_fence_at(member)).map(ms_until),
            manual_fence: self.manual_fence_status(id, now),
            fence_delay_remaining_ms: lost_member
                .and_then(|member| self.return_awaited_until(member))
                .map(ms_until),
            watchdog_proof_in_ms: lost_member
                .and_then(|member| self.watchdog_countdown_of(member))
                .map(|(start, bound)| ms_until(start.after(bound))),
            watchdog_bound_ms: watchdog_bound.map(|bound| bound.0).filter(|ms| *ms > 0),
            incarnation: incarnation.map(|incarnation| incarnation.id.to_string()),
            heard_ago_ms: last_accepted.map(|last| now.since(last.received_at).0),
            last_workloads: self
                .cluster
                .workloads
                .iter()
                .filter(|workload| is_busy_with(workload))
                .map(|workload| workload.name.clone())
                .collect(),
            health: health.map(|class| match class {
                HealthClass::Healthy => HostHealth::Healthy,
                HealthClass::Degraded => HostHealth::Degraded,
                HealthClass::Failed => HostHealth::Failed,
            }),
            same_configuration: if is_local {
                Some(true)
            } else {
                recent_heartbeat.map(|heartbeat| heartbeat.config_digest == self.config_digest)
            },
            needs_attention: if is_local {
                self.needs_attention()
            } else {
                recent_heartbeat.is_some_and(|heartbeat| !heartbeat.failed_probes.is_empty())
            },
            restore_notes_version: recent_heartbeat
                .map(|heartbeat| heartbeat.restore_notes_version)
                .filter(|version| *version > 0),
            // The engine does not have the facts for the remaining fields.
            state_for_ms: None,
            drained_for_ms: None,
            maintenance_for_ms: None,
            unprotected_guests: None,
        }
    }

    /// Returns the overall state of `host`. `recent_heartbeat` is `None` for a silent peer, and for this host
    /// itself.
    fn host_state(&self, host: HostId, recent_heartbeat: Option<&Heartbeat>) -> HostState {
        let is_local = host == self.me.host;
        let is_heard = recent_heartbeat.is_some();
        let living_voter = self.living_incarnation_of_host(host);
        if self.is_in_maintenance(host) && self.is_out_of_cluster(host) {
            return HostState::Maintenance;
        }

        // A host keeps sending heartbeats until the order to power it off takes effect.
        let is_being_powered_off = (is_heard && self.expects_power_off(host))
            || (is_local && self.exit_state.is_for_power_off())
            || (is_heard && living_voter.is_some_and(|voter| self.has_manual_fence_sent_order(voter)));
        if is_being_powered_off {
            return HostState::Fencing;
        }

        let presence = if is_local {
            Some(self.membership.presence())
        } else {
            recent_heartbeat.map(|heartbeat| heartbeat.presence)
        };
        let is_in_view =
            recent_heartbeat.is_some_and(|heartbeat| self.quorum.view().contains(&heartbeat.from));
        match (presence, living_voter) {
            (Some(MemberPresence::Left), _) => HostState::Left,
            (Some(MemberPresence::AgentRestarting), _) => HostState::Away,
            (Some(MemberPresence::Joining), _) => HostState::Joining,
            // Until this host is admitted, it has no view (set of connected members), and relies on what each
            // peer says about itself.
            (Some(MemberPresence::Admitted), _) if is_local || is_in_view || !self.is_admitted() => {
                HostState::Member
            }
            (_, Some(voter)) if self.electorate.is_isolated(voter) => HostState::Isolated,
            (_, Some(voter)) if self.is_fencing(voter) => HostState::Fencing,
            (_, Some(_)) | (Some(MemberPresence::Admitted), None) => HostState::Suspect,
            (None, None) => {
                let is_dead_voter = self.electorate.incarnations_of(host).next().is_some();
                if is_dead_voter || self.is_known_dead(host) { HostState::Dead } else { HostState::Unheard }
            }
        }
    }

    /// Whether the last heartbeat of `host`, however old, lists the workload as busy.
    fn was_last_reported_busy(&self, host: HostId, workload: WorkloadId) -> bool {
        self.last_accepted(host).is_some_and(|last| last.heartbeat.busy_workloads.contains(workload))
    }
}

// Workloads.
impl Engine {
    /// Returns the status of one workload. `memory_left` is the memory that this host has left for further
    /// virtual machines (guests), if that is known.
    fn workload_status(&self, workload: &Workload, memory_left: Option<u64>, now: Time) -> WorkloadStatus {
        let id = workload.id;
        let is_quorate = self.is_quorate(now);
        let is_stopped = self.workloads.desired_state().stopped.contains(id);
        let guest = self.guest_status(workload);
        let is_migrating = guest.as_ref().is_some_and(|guest| guest.migration.is_some());
        let is_paused = guest.as_ref().is_some_and(|guest| guest.pause_reason.is_some());
        let host_names = |hosts: Vec<HostId>| -> Vec<String> {
            hosts.into_iter().map(|host| self.host_name(host).to_owned()).collect()
        };

        let mut busy_hosts = Vec::new();
        if let Some(phase) = self.workloads.local_phases().get(&id)
            && !self.workloads.is_stopped_for_job(id)
        {
            let reason = if is_migrating { BusyReason::Running } else { busy_reason_for_phase(*phase) };
            busy_hosts.push((self.me.host, reason));
        }
        busy_hosts.extend(self.busy_peers_with_reasons(id));
        let busy_host_names = |is_wanted: fn(BusyReason) -> bool| {
            host_names(
                busy_hosts.iter().filter(|(_, reason)| is_wanted(*reason)).map(|(host, _)| *host).collect(),
            )
        };

        let mut awaits_fencing_of = Vec::new();
        let mut possibly_running_on = Vec::new();
        if busy_hosts.iter().all(|(_, reason)| *reason != BusyReason::Running) {
            if is_quorate {
                awaits_fencing_of = self.hosts_awaiting_proof(id);
            } else {
                possibly_running_on = self.silent_hosts_that_may_run(workload, now);
            }
        }
        if is_stopped {
            // No host starts a stopped workload, but a lost host that was running it may have missed the
            // order to stop.
            awaits_fencing_of.retain(|host| self.was_last_reported_busy(*host, id));
            possibly_running_on.retain(|host| self.was_last_reported_busy(*host, id));
        }

        let refusals: Vec<_> = self.start_refusals_with_memory(workload, memory_left).collect();
        let is_refused_here = !refusals.is_empty();
        let takeover_candidates =
            if is_quorate { Some(host_names(self.move_candidates(workload, is_refused_here))) } else { None };

        let local_state = if self.is_local_workload_state_unknown(id) {
            LocalWorkloadState::Unknown
        } else if is_migrating {
            LocalWorkloadState::Running
        } else if is_paused {
            LocalWorkloadState::Paused
        } else {
            self.local_state_from_phase(id)
        };
        let check =
            if is_paused || self.is_unmanaged(id) { None } else { self.service_check_status(workload) };

        WorkloadStatus {
            name: workload.name.clone(),
            id: id.0,
            home_site: self.cluster.home_site(workload).map(|site| site.name.clone()),
            desired: if is_stopped { DesiredState::Stopped } else { DesiredState::Running },
            unmanaged_remaining_ms: self
                .operator_state
                .admin_state()
                .unmanaged_time_left(id, now)
                .map(|remaining| remaining.0),
            busy_hosts: busy_host_names(|_| true),
            transitioning_hosts: busy_host_names(|reason| reason != BusyReason::Running),
            claimed_on: busy_host_names(|reason| reason == BusyReason::Starting),
            awaits_fencing_of: host_names(awaits_fencing_of),
            possibly_running_on: host_names(possibly_running_on),
            takeover_candidates,
            missing_prerequisite: self.describe_missing_requirement(workload, memory_left),
            pinned_to: match self.cluster.home_site(workload) {
                _ if workload.hosts.len() == 1 => Some(PinnedTo::Host),
                Some(home) if workload.hosts.iter().all(|host| home.contains(*host)) => Some(PinnedTo::Site),
                Some(_) | None => None,
            },
            refusals: Some(refusals),
            local_state,
            starting_part: self.workloads.starting_part(id).cloned(),
            last_failure: self.workloads.last_failure(id).cloned(),
            retry_in_ms: self.next_try_in(id, now).map(|remaining| remaining.0),
            addresses: workload
                .addresses_at_all_sites()
                .map(|(ip, site)| AddressStatus {
                    ip,
                    site: site.cloned(),
                    held_for_ms: None,
                    announced_ago_ms: None,
                })
                .collect(),
            peer_check: self.peer_check_status(workload),
            check,
            guest,
            replication: self.replication_status(workload),
            // The engine does not have the facts for the remaining fields.
            start_warning: None,
            warning_before_start: None,
            has_silent_network: false,
            was_found_running: false,
            down_for_ms: None,
            running_for_ms: None,
            killed_ago_ms: None,
            last_runs: BTreeMap::new(),
        }
    }

    /// Returns the peers that report being busy with the workload. A silent peer is included only while its
    /// agent is restarting.
    fn busy_peers_with_reasons(&self, id: WorkloadId) -> Vec<(HostId, BusyReason)> {
        let is_stopped = self.workloads.desired_state().stopped.contains(id);
        let mut busy_peers = Vec::new();
        for host in &self.cluster.hosts {
            let Some(last) = self.last_accepted(host.id) else { continue };
            let heartbeat = &last.heartbeat;
            let is_current =
                self.recent_heartbeat_of(heartbeat.from).is_some() || self.is_agent_restarting(host.id);
            if !is_current || !heartbeat.busy_workloads.contains(id) {
                continue;
            }

            // Heartbeats do not distinguish a start from a stop, but a host that is stopping a workload in
            // order to move it also lists that workload as refused.
            let reason = if heartbeat.is_running(id) {
                BusyReason::Running
            } else if is_stopped || heartbeat.refused_workloads.contains(id) {
                BusyReason::StoppingOrUnchecked
            } else {
                BusyReason::Starting
            };
            busy_peers.push((host.id, reason));
        }
        busy_peers
    }

    /// Whether the agent cannot tell if the workload runs on this host, for example because it cannot clean
    /// up after a failed start.
    fn is_local_workload_state_unknown(&self, id: WorkloadId) -> bool {
        let phase = self.workloads.local_phases().get(&id);
        matches!(
            phase,
            None | Some(WorkloadPhase::NotCheckedYet | WorkloadPhase::Running | WorkloadPhase::Starting)
        ) && self.is_run_state_unknown(id)
    }

    fn local_state_from_phase(&self, id: WorkloadId) -> LocalWorkloadState {
        match self.workloads.local_phases().get(&id) {
            Some(WorkloadPhase::NotCheckedYet) => LocalWorkloadState::Unread,
            Some(WorkloadPhase::Claimed(_)) => LocalWorkloadState::Claimed,
            Some(
                WorkloadPhase::AwaitingJournal(..)
                | WorkloadPhase::Starting
                | WorkloadPhase::PartRestartPending(_),
            ) => LocalWorkloadState::Starting,
            Some(WorkloadPhase::Running) => LocalWorkloadState::Running,
            Some(_) if self.workloads.is_stopped_for_job(id) => LocalWorkloadState::Stopped,
            Some(WorkloadPhase::Stopping { .. }) => LocalWorkloadState::Stopping,
            None if self.has_failed_too_often(id) => LocalWorkloadState::Failed,
            None => LocalWorkloadState::Stopped,
        }
    }

    /// Returns the hosts that are configured for a workload, and are neither heard nor known to be off. These
    /// hosts may have a quorum of their own, so any of them may have started the workload since we last heard
    /// from it.
    fn silent_hosts_that_may_run(&self, workload: &Workload, now: Time) -> Vec<HostId> {
        let mut silent = Vec::new();
        for host in workload.hosts.iter().filter_map(|host| self.cluster.host(*host)) {
            if host.id == self.me.host || self.heard_peers().any(|last| last.heartbeat.from.host == host.id) {
                continue;
            }
            if !self.host_status(host, now).is_out_of_cluster() {
                silent.push(host.id);
            }
        }
        silent
    }

    /// Returns the result of the workload's service checks, or `None` if it has no checks or does not run on
    /// this host.
    fn service_check_status(&self, workload: &Workload) -> Option<CheckStatus> {
        let is_running = self.workloads.local_phases().get(&workload.id) == Some(&WorkloadPhase::Running);
        if !is_running || workload.checks().next().is_none() {
            return None;
        }

        let (state, last_failure) = match self.service_health(workload.id) {
            None | Some(ServiceHealth::AwaitingFirstAnswer) => (CheckState::Waiting, None),
            Some(ServiceHealth::Healthy) => (CheckState::Answers, None),
            Some(ServiceHealth::LastCheckFailed(reason)) => (CheckState::Failing, Some(reason)),
            Some(ServiceHealth::Unresponsive { reason, .. }) => (CheckState::Hangs, Some(reason)),
            Some(ServiceHealth::Unknown(reason)) => (CheckState::Unknown, Some(reason)),
        };
        Some(CheckStatus { state, last_failure: last_failure.cloned() })
    }
}

fn busy_reason_for_phase(phase: WorkloadPhase) -> BusyReason {
    match phase {
        WorkloadPhase::Running => BusyReason::Running,
        WorkloadPhase::Claimed(_)
        | WorkloadPhase::AwaitingJournal(..)
        | WorkloadPhase::Starting
        | WorkloadPhase::PartRestartPending(_) => BusyReason::Starting,
        WorkloadPhase::NotCheckedYet | WorkloadPhase::Stopping { .. } => BusyReason::StoppingOrUnchecked,
    }
}
