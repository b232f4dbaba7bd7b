//! The reports of the engine: status, alarms about peers, evidence in words.

use palisade_ladder::{FenceProof, ProofEvidence};
use palisade_proto::message::{HealthClass, MemberPresence};
use palisade_proto::{Duration, HostId, Incarnation, Time};

use crate::action::ServiceHealth;
use crate::engine::Engine;
use crate::engine::quorum::MAX_WITNESS_SILENCE;
use crate::engine::workloads::WorkloadPhase;
use crate::record::AlarmCode;
use crate::status::{
    AddressStatus, CheckState, CheckStatus, DesiredState, FencePathStatus, HostHealth, HostState, HostStatus,
    JournalStatus, LocalWorkloadState, OutageTolerance, PinnedTo, Status, UnhealthyProbeStatus,
    WitnessStatus, WorkloadStatus,
};

/// A host that is no member after so long deserves a look.
const ADMISSION_EXPECTED: Duration = Duration::secs(60);

/// `palisade push` reloads one host after the other. Until all have the new configuration, a difference is not worth an alarm.
const PUSH_TAKES: Duration = Duration::secs(10);

/// The reason why a host is busy with a workload.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Busy {
    Runs,
    /// It has claimed it, or starts it.
    Starts,
    /// It stops it, or does not know yet whether it runs.
    Otherwise,
}

impl Engine {
    /// Raises the alarms about the peers.
    pub(super) fn update_peer_alarms(&mut self) {
        self.forget_duplicate_hosts();
        let waits = !self.is_admitted()
            && !self.is_out_for_maintenance()
            && self.now >= self.started_at.after(ADMISSION_EXPECTED);
        let what = waits.then(|| self.why_not_admitted());
        self.alarms.set(&mut self.actions, AlarmCode::NotAdmitted, what);
        let cluster = std::sync::Arc::clone(&self.cluster);
        let me = self.me.host;
        for host in cluster.hosts.iter().filter(|host| host.id != me) {
            let (id, name) = (host.id, &host.name);
            let what = match self
                .last_accepted(id)
                .and_then(|last| self.recent_heartbeat_of(last.heartbeat.from))
            {
                Some(said)
                    if said.lease != self.timing().lease || said.drift != self.timing().clock_drift =>
                {
                    Some(format!(
                        "{name} does not use the same `lease` or `drift` as this host, so they do not vote for each other. Write the same values into [timing] on both hosts"
                    ))
                }
                Some(said) => {
                    let since = self.peers.track_config_mismatch(
                        id,
                        said.config_digest != self.config_digest,
                        self.now,
                    );
                    let until = since.map(|since| since.after(PUSH_TAKES));
                    if let Some(until) = until.filter(|until| self.now < *until) {
                        self.wake_at(until);
                        continue;
                    }
                    until.map(|_| {
                        format!(
                            "{name} and this host have different configurations: run `palisade push` on the host that has the right cluster.toml"
                        )
                    })
                }
                // A member that is silent for a moment has the configuration that it had.
                None if self
                    .electorate
                    .incarnations_of(id)
                    .any(|who| self.electorate.is_living_voter(who)) =>
                {
                    continue;
                }
                None => None,
            };
            self.alarms.set(&mut self.actions, (id, AlarmCode::ConfigurationMismatch), what);
        }
        let asked = self.witness.unanswered_since().filter(|_| self.cluster.witness.is_some());
        let silent = asked.is_some_and(|since| self.now >= since.after(MAX_WITNESS_SILENCE));
        let what = (silent && self.is_quorate(self.now))
            .then(|| format!("the witness has not answered for more than {MAX_WITNESS_SILENCE}: check the witness, its broker and the network"));
        self.alarms.set(&mut self.actions, AlarmCode::WitnessSilent, what);
    }

    fn why_not_admitted(&self) -> String {
        let name = self.host_name(self.me.host);
        if !self.health.must_not_arm_reasons().is_empty() {
            return format!(
                "{name} has not joined the cluster, because a workload may start there without the agent: {}",
                self.health.must_not_arm_reasons().join("; ")
            );
        }
        if self.must_unfence_self() {
            return format!(
                "{name} has not joined the cluster, because it has no access to its shared storage yet: check the storage"
            );
        }
        if !self.workloads.not_checked_yet().is_empty() || !self.is_host_idle() {
            return format!(
                "{name} has not joined the cluster, because a workload may still run on it: see `palisade workload list`"
            );
        }
        if self.is_single_host_with_witness() {
            return format!(
                "{name} has not joined the cluster, because it is the only host and the witness does not answer: repair the witness, or remove \
                 [witness] from the configuration"
            );
        }
        // A cluster that runs waits only for the hosts of its view.
        let member = self
            .heard_peers()
            .map(|accepted| &accepted.heartbeat)
            .find(|said| said.presence == MemberPresence::Admitted);
        let missing: Vec<&str> = self
            .cluster
            .hosts
            .iter()
            .filter(|host| {
                host.id != self.me.host
                    && member.is_none_or(|said| said.view.iter().any(|who| who.host == host.id))
            })
            .filter(|host| self.heard_peers().all(|last| last.heartbeat.from.host != host.id))
            .map(|host| host.name.as_str())
            .collect();
        if missing.is_empty() {
            return self.why_heard_hosts_do_not_admit();
        }
        format!(
            "{name} has not joined the cluster yet. It waits for {}: start these hosts, or repair the network to them",
            missing.join(", ")
        )
    }

    /// Why this host is still not a member although it hears every other host.
    fn why_heard_hosts_do_not_admit(&self) -> String {
        let name = self.host_name(self.me.host);
        let names = |is_so: &dyn Fn(&palisade_proto::Heartbeat) -> bool| -> String {
            let said = self.heard_peers().map(|accepted| &accepted.heartbeat).filter(|said| is_so(said));
            said.map(|said| self.host_name(said.from.host)).collect::<Vec<_>>().join(", ")
        };
        let (others, deaf) = (
            names(&|said| said.config_digest != self.config_digest),
            names(&|said| !said.recently_heard.contains(self.me)),
        );
        if !others.is_empty() {
            return format!(
                "{name} has not joined the cluster, because its configuration differs from that of {others}: run `palisade push` on the host that has the right cluster.toml"
            );
        }
        if !deaf.is_empty() {
            return format!(
                "{name} has not joined the cluster, because its heartbeats do not reach {deaf}: check the firewalls and the network between them"
            );
        }
        format!(
            "{name} has not joined the cluster, because the other hosts have not admitted it: run `palisade status` on them to see why"
        )
    }

    pub(super) fn describe_evidence(&self, proof: &FenceProof) -> String {
        match proof.evidence() {
            ProofEvidence::PowerOff { readings, has_cut_power: cut }
            | ProofEvidence::Isolated { readings, has_cut_path: cut } => {
                let state = if proof.proves_death() { "off" } else { "isolated" };
                let read: Vec<String> = readings
                    .iter()
                    .map(|reading| {
                        let device = self.device_name(reading.device);
                        if reading.already_off {
                            format!(
                                "{device} reported that the host was already {state} and then reported `off`"
                            )
                        } else {
                            format!("{device} accepted the command and then reported `off`")
                        }
                    })
                    .collect();
                let cut = if *cut {
                    String::new()
                } else {
                    format!(" (the host was already {state} before the fence)")
                };
                format!("{}{cut}", read.join(", "))
            }
            ProofEvidence::FoundOff { devices } => {
                let names: Vec<String> = devices.iter().map(|device| self.device_name(*device)).collect();
                format!(
                    "{} kept reporting `off` (the host was already off before the fence)",
                    names.join(" and ")
                )
            }
            ProofEvidence::Left => match self.failing_probes_of(proof.victim()).as_slice() {
                [] => "the host itself reported that it left the cluster".to_owned(),
                failed_probes => format!(
                    "the host itself reported that it left the cluster, with unhealthy probes: {}",
                    failed_probes.join(", ")
                ),
            },
            ProofEvidence::NewIncarnation { new_incarnation: by } => format!(
                "the agent of the same machine has started again with a new identity (`life` {})",
                by.id
            ),
            ProofEvidence::WatchdogExpired { silent_for: silent, bound } => {
                format!("the host was unreachable for {silent}, and its watchdog resets it within {bound}")
            }
            ProofEvidence::Operator { stated_by: by, statement } => {
                format!("operator {by} states: {statement}")
            }
            ProofEvidence::Gossiped { from, .. } => format!("{} has the proof", self.host_name(from.host)),
        }
    }

    /// The data for `palisade status`, as far as the engine has them.
    #[must_use]
    pub fn status(&self, now: Time) -> Status {
        let names = |who: &mut dyn Iterator<Item = Incarnation>| {
            who.map(|who| self.host_name(who.host).to_owned()).collect()
        };
        let quorate = self.is_quorate(now);
        let (dead, former_lives) = self.dead_and_former();
        let (alarms, alarm_codes) = self.alarms.messages_and_statuses();
        let bears = self.cluster.outage_tolerance();
        let devices = (0u16..).zip(&self.cluster.devices);
        let unreached = devices
            .filter(|(_, device)| self.cluster.can_reach_device(self.me.host, device))
            .map(|(id, device)| {
                let path = self.fences.path_test(palisade_ladder::DeviceId(id));
                FencePathStatus {
                    device: device.name.clone(),
                    fenced_host: self.host_name(device.target_host).to_owned(),
                    verified_ago_ms: path.and_then(|path| path.last_success_at).map(|at| now.since(at).0),
                    tested_ago_ms: path.and_then(|path| path.tested_at).map(|at| now.since(at).0),
                    error: path.and_then(|path| path.error.clone()),
                }
            });
        let memory_left = self.guest_memory_left();
        Status {
            cluster: self.cluster.name.clone(),
            host: self.host_name(self.me.host).to_owned(),
            incarnation: self.me.id.to_string(),
            admitted: self.is_admitted(),
            quorate,
            no_quorum_for_ms: self.quorum.lost_since().filter(|_| !quorate).map(|since| now.since(since).0),
            cold_start_id: self
                .membership
                .cold_start_id()
                .map(|found| format!("{} at {}", self.host_name(found.decider.host), found.epoch)),
            coordinator: self
                .quorum
                .view()
                .first()
                .filter(|_| quorate)
                .map(|who| self.host_name(who.host).to_owned()),
            view: names(&mut self.quorum.view().iter().copied()),
            electorate: names(&mut self.electorate.voters().iter().copied()),
            dead: names(&mut dead.into_iter()),
            former_incarnations: names(&mut former_lives.into_iter()),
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
            fence_paths: unreached.collect(),
            not_armed_reasons: self.autostart_reasons(),
            journal: JournalStatus {
                is_writable: self.health.journal_error().is_none(),
                error: self.health.journal_error().cloned(),
            },
            disarmed_remaining_ms: self.disarm_time_left(now).map(|left| left.0),
            disarm_unacknowledged_by: names(&mut self.members_unaware_of_disarm()),
            outage_tolerance: (self.cluster.hosts.len() > 1).then(|| OutageTolerance {
                one_host_cut_off_ms: bears.one_host_cut_off.0,
                all_hosts_cut_off_ms: bears.all_hosts_cut_off.map(|time| time.0),
                description: bears.to_string(),
            }),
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
            version: None,
            jobs: Vec::new(),
            notes: Vec::new(),
            budget_exemption: self.budget_exemption_status(now),
            power_down: self.power_down_status(now),
            coverage: None,
            host_parts: crate::status::HostPartsStatus::default(),
        }
    }

    pub(super) fn witness_status(&self, now: Time) -> WitnessStatus {
        WitnessStatus {
            configured: self.cluster.witness.is_some(),
            answered_ago_ms: self.witness.last_answer_at().map(|at| now.since(at).0),
            // The only voter holds the vote without needing it.
            granting: self.quorum.has_witness_vote() && self.electorate.voters().len() > 1,
            unanswered_for_ms: self.witness.unanswered_since().map(|since| now.since(since).0),
            rejects_cluster: self.witness.is_rejecting(),
        }
    }

    /// The last life of each host of which none is left, and all others that are known to be over.
    fn dead_and_former(&self) -> (Vec<Incarnation>, Vec<Incarnation>) {
        // A host that was removed from the configuration has no name any more.
        let lives = self.electorate.deaths().iter().map(|death| death.incarnation);
        let lives: Vec<Incarnation> = lives.filter(|who| self.cluster.host(who.host).is_some()).collect();
        let is_last = |at: usize, who: &Incarnation| {
            let newer = lives.iter().skip(at + 1).any(|other| other.host == who.host);
            !newer && self.is_known_dead(who.host)
        };
        let (dead, former): (Vec<_>, Vec<_>) =
            lives.iter().enumerate().partition(|(at, who)| is_last(*at, who));
        let names = |lives: Vec<(usize, &Incarnation)>| lives.into_iter().map(|(_, who)| *who).collect();
        (names(dead), names(former))
    }

    /// Whether a life of that host is proven dead, and none is known that could live.
    fn is_known_dead(&self, host: HostId) -> bool {
        let speaks =
            self.last_accepted(host).is_some_and(|last| !self.electorate.is_dead(last.heartbeat.from));
        host != self.me.host
            && !speaks
            && !self.electorate.incarnations_of(host).any(|who| self.electorate.is_living_voter(who))
            && self.electorate.deaths().iter().any(|death| death.incarnation.host == host)
    }

    pub(super) fn host_status(&self, host: &palisade_config::Host, now: Time) -> HostStatus {
        let id = host.id;
        let accepted = self.last_accepted(id);
        let counted = self.electorate.incarnations_of(id).next();
        let living = self.electorate.incarnations_of(id).find(|who| self.electorate.is_living_voter(*who));
        let mine = id == self.me.host;
        let life = if mine {
            Some(self.me)
        } else {
            accepted.map(|accepted| accepted.heartbeat.from).or(living).or(counted)
        };
        let heard = life.and_then(|who| self.recent_heartbeat_of(who));
        let presence =
            if mine { Some(self.membership.presence()) } else { heard.map(|heartbeat| heartbeat.presence) };
        let state = match (presence, living) {
            _ if self.is_in_maintenance(id) && self.is_out_of_cluster(id) => HostState::Maintenance,
            _ if self.expects_power_off(id) && heard.is_some()
                || mine && self.exit_state.is_for_power_off() =>
            {
                HostState::Fencing
            }
            (_, Some(who)) if heard.is_some() && self.has_manual_fence_sent_order(who) => HostState::Fencing,
            (Some(MemberPresence::Left), _) => HostState::Left,
            (Some(MemberPresence::AgentRestarting), _) => HostState::Away,
            (Some(MemberPresence::Joining), _) => HostState::Joining,
            (Some(MemberPresence::Admitted), _)
                if mine
                    || !self.is_admitted()
                    || life.is_some_and(|who| self.quorum.view().contains(&who)) =>
            {
                HostState::Member
            }
            (_, Some(who)) if self.electorate.is_isolated(who) => HostState::Isolated,
            (_, Some(who)) if self.is_fencing(who) => HostState::Fencing,
            (_, Some(_)) => HostState::Suspect,
            (Some(MemberPresence::Admitted), None) => HostState::Suspect,
            (None, None) if counted.is_some() || self.is_known_dead(id) => HostState::Dead,
            (None, None) => HostState::Unheard,
        };
        let is_rebooting = state == HostState::Dead && self.is_rebooting(id);
        let health = if mine { Some(self.own_health()) } else { heard.map(|heartbeat| heartbeat.health) };
        let said = life.and_then(|who| self.heartbeat_of(who));
        let bound =
            if mine { Some(self.advertised_watchdog_bound()) } else { said.map(|said| said.watchdog_bound) };
        let lost = living.filter(|who| self.needs_fencing(*who) && self.is_quorate(now));
        let in_ms = |at: Time| if now < at { at.since(now).0 } else { 0 };
        HostStatus {
            name: host.name.clone(),
            id: id.number(),
            site: host.site.clone(),
            state,
            has_left: self.has_left(id),
            is_rebooting,
            drained: self.is_drained(id),
            maintenance_remaining_ms: self.maintenance_time_left(id, now).map(|left| left.0),
            // Since when is not the engine's to say.
            state_for_ms: None,
            drained_for_ms: None,
            maintenance_for_ms: None,
            unprotected_guests: None,
            unconfirmed_reason: lost
                .filter(|_| self.is_coordinator(now))
                .and_then(|who| self.not_proven_dead_reason(who)),
            next_fence_in_ms: lost.and_then(|who| self.next_fence_at(who)).map(in_ms),
            manual_fence: self.manual_fence_status(id, now),
            fence_delay_remaining_ms: lost.and_then(|who| self.return_awaited_until(who)).map(in_ms),
            watchdog_proof_in_ms: lost
                .and_then(|who| self.watchdog_countdown_of(who))
                .map(|(from, bound)| in_ms(from.after(bound))),
            watchdog_bound_ms: bound.map(|bound| bound.0).filter(|ms| *ms > 0),
            incarnation: life.map(|who| who.id.to_string()),
            heard_ago_ms: accepted.map(|accepted| now.since(accepted.received_at).0),
            last_workloads: self
                .cluster
                .workloads
                .iter()
                .filter(|workload| {
                    let said =
                        accepted.is_some_and(|last| last.heartbeat.busy_workloads.contains(workload.id));
                    if mine { self.workloads.local_phases().contains_key(&workload.id) } else { said }
                })
                .map(|workload| workload.name.clone())
                .collect(),
            health: health.map(|class| match class {
                HealthClass::Healthy => HostHealth::Healthy,
                HealthClass::Degraded => HostHealth::Degraded,
                HealthClass::Failed => HostHealth::Failed,
            }),
            same_configuration: if mine {
                Some(true)
            } else {
                heard.map(|said| said.config_digest == self.config_digest)
            },
            needs_attention: if mine {
                self.needs_attention()
            } else {
                heard.is_some_and(|said| !said.failed_probes.is_empty())
            },
        }
    }

    fn workload_status(
        &self,
        workload: &palisade_config::Workload,
        memory_left: Option<u64>,
        now: Time,
    ) -> WorkloadStatus {
        let id = workload.id;
        let is_stopped = self.workloads.desired_state().stopped.contains(id);
        let said = self.cluster.hosts.iter().filter_map(|host| self.last_accepted(host.id));
        let peers = said.map(|accepted| &accepted.heartbeat).filter(|said| {
            let is_there =
                self.recent_heartbeat_of(said.from).is_some() || self.is_agent_restarting(said.from.host);
            is_there && said.busy_workloads.contains(id)
        });
        let peers = peers.map(|said| match said.is_running(id) {
            true => (said.from, Busy::Runs),
            // A host refuses the workloads that it gives away.
            false if is_stopped || said.refused_workloads.contains(id) => (said.from, Busy::Otherwise),
            false => (said.from, Busy::Starts),
        });
        let guest = self.guest_status(workload);
        let (migrates, is_paused) = guest
            .as_ref()
            .map_or((false, false), |guest| (guest.migration.is_some(), guest.pause_reason.is_some()));
        let mine = self.workloads.local_phases().get(&id).map(|here| match here {
            _ if migrates => (self.me, Busy::Runs),
            WorkloadPhase::Running => (self.me, Busy::Runs),
            WorkloadPhase::Claimed(_)
            | WorkloadPhase::AwaitingJournal(..)
            | WorkloadPhase::Starting
            | WorkloadPhase::PartRestartPending(_) => (self.me, Busy::Starts),
            WorkloadPhase::NotCheckedYet | WorkloadPhase::Stopping { .. } => (self.me, Busy::Otherwise),
        });
        let busy: Vec<(Incarnation, Busy)> = mine.into_iter().chain(peers).collect();
        let those = |which: &dyn Fn(Busy) -> bool| -> Vec<String> {
            let those = busy.iter().filter(|(_, busy)| which(*busy));
            those.map(|(who, _)| self.host_name(who.host).to_owned()).collect()
        };
        let mut waits_for = Vec::new();
        let mut may_run_on = Vec::new();
        if busy.iter().all(|(_, busy)| *busy != Busy::Runs) {
            if self.is_quorate(now) {
                waits_for = self.hosts_awaiting_proof(id);
            } else {
                may_run_on = self.silent_hosts_of(workload, now);
            }
        }
        // A lost host has not heard that the workload is to stop.
        let may_have_it = |host: &HostId| {
            !is_stopped
                || self.last_accepted(*host).is_some_and(|last| last.heartbeat.busy_workloads.contains(id))
        };
        waits_for.retain(may_have_it);
        may_run_on.retain(may_have_it);
        let names =
            |hosts: Vec<HostId>| hosts.into_iter().map(|host| self.host_name(host).to_owned()).collect();
        let refusals: Vec<_> = self.start_refusals_with_memory(workload, memory_left).collect();
        WorkloadStatus {
            name: workload.name.clone(),
            id: id.0,
            home_site: self.cluster.home_site(workload).map(|site| site.name.clone()),
            desired: if is_stopped { DesiredState::Stopped } else { DesiredState::Running },
            unmanaged_remaining_ms: self
                .operator_state
                .admin_state()
                .unmanaged_time_left(id, now)
                .map(|left| left.0),
            busy_hosts: those(&|_| true),
            transitioning_hosts: those(&|busy| busy != Busy::Runs),
            claimed_on: those(&|busy| busy == Busy::Starts),
            awaits_fencing_of: names(waits_for),
            possibly_running_on: names(may_run_on),
            takeover_candidates: self
                .is_quorate(now)
                .then(|| names(self.move_candidates(workload, !refusals.is_empty()))),
            missing_prerequisite: self.describe_missing_requirement(workload, memory_left),
            // Only the agent's readings have these two.
            start_warning: None,
            warning_before_start: None,
            pinned_to: match self.cluster.home_site(workload) {
                _ if workload.hosts.len() == 1 => Some(PinnedTo::Host),
                Some(home) if workload.hosts.iter().all(|host| home.contains(*host)) => Some(PinnedTo::Site),
                Some(_) | None => None,
            },
            refusals: Some(refusals),
            // Since when is not the engine's to say.
            down_for_ms: None,
            running_for_ms: None,
            local_state: match self.workloads.local_phases().get(&id) {
                // The start has failed, and the agent cannot end what it left.
                Some(WorkloadPhase::NotCheckedYet | WorkloadPhase::Running | WorkloadPhase::Starting)
                | None
                    if self.is_run_state_unknown(id) =>
                {
                    LocalWorkloadState::Unknown
                }
                _ if migrates => LocalWorkloadState::Running,
                _ if is_paused => LocalWorkloadState::Paused,
                Some(WorkloadPhase::NotCheckedYet) => LocalWorkloadState::Unread,
                Some(WorkloadPhase::Claimed(_)) => LocalWorkloadState::Claimed,
                Some(
                    WorkloadPhase::AwaitingJournal(..)
                    | WorkloadPhase::Starting
                    | WorkloadPhase::PartRestartPending(_),
                ) => LocalWorkloadState::Starting,
                Some(WorkloadPhase::Running) => LocalWorkloadState::Running,
                Some(WorkloadPhase::Stopping { .. }) => LocalWorkloadState::Stopping,
                None if self.has_failed_too_often(id) => LocalWorkloadState::Failed,
                None => LocalWorkloadState::Stopped,
            },
            starting_part: self.workloads.starting_part(id).cloned(),
            last_failure: self.workloads.last_failure(id).cloned(),
            killed_ago_ms: None,
            retry_in_ms: self.next_try_in(id, now).map(|left| left.0),
            // Whether this host has it is not the engine's to say.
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
            last_runs: std::collections::BTreeMap::new(),
            check: self.check_status(workload).filter(|_| !is_paused && !self.is_unmanaged(id)),
            guest,
            replication: self.replication_status(workload),
        }
    }

    /// The hosts of a workload that are neither heard nor known to be off. They may have a quorum of their own, so any of them may have
    /// started the workload since its last heartbeat.
    fn silent_hosts_of(&self, workload: &palisade_config::Workload, now: Time) -> Vec<HostId> {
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

    fn check_status(&self, workload: &palisade_config::Workload) -> Option<CheckStatus> {
        let runs = self.workloads.local_phases().get(&workload.id) == Some(&WorkloadPhase::Running);
        workload.checks().next().filter(|_| runs)?;
        let (state, why) = match self.service_health(workload.id) {
            None | Some(ServiceHealth::AwaitingFirstAnswer) => (CheckState::Waiting, None),
            Some(ServiceHealth::Healthy) => (CheckState::Answers, None),
            Some(ServiceHealth::LastCheckFailed(why)) => (CheckState::Failing, Some(why)),
            Some(ServiceHealth::Unresponsive { reason: why, .. }) => (CheckState::Hangs, Some(why)),
            Some(ServiceHealth::Unknown(why)) => (CheckState::Unknown, Some(why)),
        };
        Some(CheckStatus { state, last_failure: why.cloned() })
    }
}
