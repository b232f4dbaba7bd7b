//! The reports of the engine: status, alarms about peers, evidence in words.

use palisade_ladder::{FenceProof, ProofEvidence};
use palisade_proto::message::{HealthClass, MemberPresence};
use palisade_proto::{Duration, HostId, Incarnation, Time};

use crate::action::Answering;
use crate::engine::Engine;
use crate::engine::quorum::WITNESS_PROVEN;
use crate::engine::workloads::LocalWorkload;
use crate::record::AlarmCode;
use crate::status::{
    AddressStatus, Bears, CheckState, CheckStatus, DesiredState, FencePathStatus, HostHealth, HostState,
    HostStatus, JournalStatus, LocalState, Pinned, Status, UnhealthyProbeStatus, WitnessStatus,
    WorkloadStatus,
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
    pub(super) fn watch_peers(&mut self) {
        self.forget_clones();
        let waits =
            !self.is_admitted() && !self.stays_out() && self.now >= self.started.after(ADMISSION_EXPECTED);
        let what = waits.then(|| self.why_not_admitted());
        self.alarms.set(&mut self.actions, AlarmCode::NotAdmitted, what);
        let cluster = std::sync::Arc::clone(&self.cluster);
        let me = self.me.host;
        for host in cluster.hosts.iter().filter(|host| host.id != me) {
            let (id, name) = (host.id, &host.name);
            let what = match self.accepted(id).and_then(|last| self.hears(last.heartbeat.from)) {
                Some(said)
                    if said.lease != self.timing().lease || said.drift != self.timing().clock_drift =>
                {
                    Some(format!(
                        "{name} does not use the same `lease` or `drift` as this host, so they do not vote for each other. Write the same values into [timing] on both hosts"
                    ))
                }
                Some(said) => {
                    let since = self.peers.differs(id, said.config_digest != self.digest, self.now);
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
                None if self.electorate.of_host(id).any(|who| self.electorate.is_living(who)) => continue,
                None => None,
            };
            self.alarms.set(&mut self.actions, (id, AlarmCode::OtherConfiguration), what);
        }
        let asked = self.witness.awaited().filter(|_| self.cluster.witness.is_some());
        let silent = asked.is_some_and(|since| self.now >= since.after(WITNESS_PROVEN));
        let what = (silent && self.is_quorate(self.now))
            .then(|| format!("the witness has not answered for more than {WITNESS_PROVEN}: check the witness, its broker and the network"));
        self.alarms.set(&mut self.actions, AlarmCode::WitnessSilent, what);
    }

    fn why_not_admitted(&self) -> String {
        let name = self.name(self.me.host);
        if !self.health.unfit().is_empty() {
            return format!(
                "{name} has not joined the cluster, because a workload may start there without the agent: {}",
                self.health.unfit().join("; ")
            );
        }
        if self.awaits_own_paths() {
            return format!(
                "{name} has not joined the cluster, because it has no access to its shared storage yet: check the storage"
            );
        }
        if !self.workloads.unseen().is_empty() || !self.nothing_runs_here() {
            return format!(
                "{name} has not joined the cluster, because a workload may still run on it: see `palisade workload list`"
            );
        }
        if self.asks_whether_alone() {
            return format!(
                "{name} has not joined the cluster, because it is the only host and the witness does not answer: repair the witness, or remove \
                 [witness] from the configuration"
            );
        }
        // A cluster that runs waits only for the hosts of its view.
        let member = self
            .heard()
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
            .filter(|host| self.heard().all(|last| last.heartbeat.from.host != host.id))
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
        let name = self.name(self.me.host);
        let names = |is_so: &dyn Fn(&palisade_proto::Heartbeat) -> bool| -> String {
            let said = self.heard().map(|accepted| &accepted.heartbeat).filter(|said| is_so(said));
            said.map(|said| self.name(said.from.host)).collect::<Vec<_>>().join(", ")
        };
        let (others, deaf) = (
            names(&|said| said.config_digest != self.digest),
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

    pub(super) fn in_words(&self, proof: &FenceProof) -> String {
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
            ProofEvidence::Left => match self.ails_of(proof.victim()).as_slice() {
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
            ProofEvidence::Gossiped { from, .. } => format!("{} has the proof", self.name(from.host)),
        }
    }

    /// The data for `palisade status`, as far as the engine has them.
    #[must_use]
    pub fn status(&self, now: Time) -> Status {
        let names = |who: &mut dyn Iterator<Item = Incarnation>| {
            who.map(|who| self.name(who.host).to_owned()).collect()
        };
        let quorate = self.is_quorate(now);
        let (dead, former_lives) = self.dead_and_former();
        let (alarms, alarm_codes) = self.alarms.all();
        let bears = self.cluster.outage_tolerance();
        let devices = (0u16..).zip(&self.cluster.devices);
        let unreached = devices
            .filter(|(_, device)| self.cluster.can_reach_device(self.me.host, device))
            .map(|(id, device)| {
                let path = self.fences.path(palisade_ladder::DeviceId(id));
                FencePathStatus {
                    device: device.name.clone(),
                    fences: self.name(device.target_host).to_owned(),
                    proven_ms: path.and_then(|path| path.proven).map(|at| now.since(at).0),
                    tested_ms: path.and_then(|path| path.tested).map(|at| now.since(at).0),
                    error: path.and_then(|path| path.error.clone()),
                }
            });
        let memory_left = self.memory_left();
        Status {
            cluster: self.cluster.name.clone(),
            host: self.name(self.me.host).to_owned(),
            incarnation: self.me.id.to_string(),
            admitted: self.is_admitted(),
            quorate,
            no_quorum_for_ms: self.quorum.lost_since().filter(|_| !quorate).map(|since| now.since(since).0),
            found: self
                .membership
                .found()
                .map(|found| format!("{} at {}", self.name(found.decider.host), found.epoch)),
            coordinator: self
                .quorum
                .view()
                .first()
                .filter(|_| quorate)
                .map(|who| self.name(who.host).to_owned()),
            view: names(&mut self.quorum.view().iter().copied()),
            electorate: names(&mut self.electorate.counted().iter().copied()),
            dead: names(&mut dead.into_iter()),
            former_lives: names(&mut former_lives.into_iter()),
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
            stranded: self
                .stranded_without_me()
                .into_iter()
                .filter_map(|id| Some(self.cluster.workload(id)?.name.clone()))
                .collect(),
            fence_paths: unreached.collect(),
            not_armed: self.autostart_reasons(),
            journal: JournalStatus {
                ok: self.health.journal_failing().is_none(),
                error: self.health.journal_failing().cloned(),
            },
            disarmed_ms: self.disarmed_for(now).map(|left| left.0),
            disarm_awaits: names(&mut self.disarm_awaits()),
            bears: (self.cluster.hosts.len() > 1).then(|| Bears {
                cable_ms: bears.one_host_cut_off.0,
                network_ms: bears.all_hosts_cut_off.map(|time| time.0),
                words: bears.to_string(),
            }),
            unhealthy_probes: self
                .unhealthy_probes()
                .map(|(probe, unhealthy)| UnhealthyProbeStatus {
                    probe: probe.name.clone(),
                    level: probe.level,
                    verdict: unhealthy.verdict,
                    policy: probe.on_failure,
                    why: unhealthy.why.clone(),
                    last: Some(unhealthy.last),
                })
                .collect(),
            alarms,
            alarm_codes,
            version: None,
            jobs: Vec::new(),
            notes: Vec::new(),
            exempt: self.exempt_status(now),
            power_down: self.power_down_status(now),
            coverage: None,
        }
    }

    pub(super) fn witness_status(&self, now: Time) -> WitnessStatus {
        WitnessStatus {
            configured: self.cluster.witness.is_some(),
            proven_ms: self.witness.answered().map(|at| now.since(at).0),
            // The only voter holds the vote without needing it.
            granting: self.quorum.has_witness() && self.electorate.counted().len() > 1,
            awaited_ms: self.witness.awaited().map(|since| now.since(since).0),
            rejects: self.witness.rejects(),
        }
    }

    /// The last life of each host of which none is left, and all others that are known to be over.
    fn dead_and_former(&self) -> (Vec<Incarnation>, Vec<Incarnation>) {
        // A host that was removed from the configuration has no name any more.
        let lives = self.electorate.deaths().iter().map(|death| death.who);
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
        let speaks = self.accepted(host).is_some_and(|last| !self.electorate.is_dead(last.heartbeat.from));
        host != self.me.host
            && !speaks
            && !self.electorate.of_host(host).any(|who| self.electorate.is_living(who))
            && self.electorate.deaths().iter().any(|death| death.who.host == host)
    }

    pub(super) fn host_status(&self, host: &crate::config::Host, now: Time) -> HostStatus {
        let id = host.id;
        let accepted = self.accepted(id);
        let counted = self.electorate.of_host(id).next();
        let living = self.electorate.of_host(id).find(|who| self.electorate.is_living(*who));
        let mine = id == self.me.host;
        let life = if mine {
            Some(self.me)
        } else {
            accepted.map(|accepted| accepted.heartbeat.from).or(living).or(counted)
        };
        let heard = life.and_then(|who| self.hears(who));
        let presence =
            if mine { Some(self.membership.presence()) } else { heard.map(|heartbeat| heartbeat.presence) };
        let state = match (presence, living) {
            _ if self.is_in_maintenance(id) && self.is_out(id) => HostState::Maintenance,
            _ if self.expects_off(id) && heard.is_some() || mine && self.departure.is_for_power_off() => {
                HostState::Fencing
            }
            (_, Some(who)) if heard.is_some() && self.is_fenced_by_hand(who) => HostState::Fencing,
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
            (_, Some(who)) if self.electorate.is_cut(who) => HostState::Isolated,
            (_, Some(who)) if self.is_fencing(who) => HostState::Fencing,
            (_, Some(_)) => HostState::Suspect,
            (Some(MemberPresence::Admitted), None) => HostState::Suspect,
            (None, None) if counted.is_some() || self.is_known_dead(id) => HostState::Dead,
            (None, None) => HostState::Unheard,
        };
        let is_rebooting = state == HostState::Dead && self.is_rebooting(id);
        let health = if mine { Some(self.own_health()) } else { heard.map(|heartbeat| heartbeat.health) };
        let said = life.and_then(|who| self.heartbeat_of(who));
        let bound = if mine { Some(self.advertised_bound()) } else { said.map(|said| said.watchdog_bound) };
        let lost = living.filter(|who| self.is_victim(*who) && self.is_quorate(now));
        let in_ms = |at: Time| if now < at { at.since(now).0 } else { 0 };
        HostStatus {
            name: host.name.clone(),
            id: id.number(),
            site: host.site.clone(),
            state,
            has_left: self.has_left(id),
            is_rebooting,
            drained: self.is_drained(id),
            maintenance_ms: self.maintenance_left(id, now).map(|left| left.0),
            // Since when is not the engine's to say.
            state_for_ms: None,
            drained_for_ms: None,
            maintenance_for_ms: None,
            unprotected_guests: None,
            unproven: lost.filter(|_| self.is_coordinator(now)).and_then(|who| self.why_unproven(who)),
            next_fence_ms: lost.and_then(|who| self.next_fence_at(who)).map(in_ms),
            manual_fence: self.manual_fence(id, now),
            spared_ms: lost.and_then(|who| self.awaited_until(who)).map(in_ms),
            watchdog_ms: lost
                .and_then(|who| self.watchdog_runs_since(who))
                .map(|(from, bound)| in_ms(from.after(bound))),
            watchdog_bound_ms: bound.map(|bound| bound.0).filter(|ms| *ms > 0),
            incarnation: life.map(|who| who.id.to_string()),
            heard_ms: accepted.map(|accepted| now.since(accepted.at).0),
            last_ran: self
                .cluster
                .workloads
                .iter()
                .filter(|workload| {
                    let said =
                        accepted.is_some_and(|last| last.heartbeat.busy_workloads.contains(workload.id));
                    if mine { self.workloads.here().contains_key(&workload.id) } else { said }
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
                heard.map(|said| said.config_digest == self.digest)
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
        workload: &crate::config::Workload,
        memory_left: Option<u64>,
        now: Time,
    ) -> WorkloadStatus {
        let id = workload.id;
        let is_stopped = self.workloads.desired().stopped.contains(id);
        let said = self.cluster.hosts.iter().filter_map(|host| self.accepted(host.id));
        let peers = said.map(|accepted| &accepted.heartbeat).filter(|said| {
            let is_there = self.hears(said.from).is_some() || self.is_briefly_away(said.from.host);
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
            .map_or((false, false), |guest| (guest.migration.is_some(), guest.paused.is_some()));
        let mine = self.workloads.here().get(&id).map(|here| match here {
            _ if migrates => (self.me, Busy::Runs),
            LocalWorkload::Running => (self.me, Busy::Runs),
            LocalWorkload::Claimed(_)
            | LocalWorkload::Intended(..)
            | LocalWorkload::Starting
            | LocalWorkload::Broken(_) => (self.me, Busy::Starts),
            LocalWorkload::Unseen | LocalWorkload::Stopping { .. } => (self.me, Busy::Otherwise),
        });
        let busy: Vec<(Incarnation, Busy)> = mine.into_iter().chain(peers).collect();
        let those = |which: &dyn Fn(Busy) -> bool| -> Vec<String> {
            let those = busy.iter().filter(|(_, busy)| which(*busy));
            those.map(|(who, _)| self.name(who.host).to_owned()).collect()
        };
        let mut waits_for = Vec::new();
        let mut may_run_on = Vec::new();
        if busy.iter().all(|(_, busy)| *busy != Busy::Runs) {
            if self.is_quorate(now) {
                waits_for = self.awaits_proof_of(id);
            } else {
                may_run_on = self.silent_hosts_of(workload, now);
            }
        }
        // A lost host has not heard that the workload is to stop.
        let may_have_it = |host: &HostId| {
            !is_stopped || self.accepted(*host).is_some_and(|last| last.heartbeat.busy_workloads.contains(id))
        };
        waits_for.retain(may_have_it);
        may_run_on.retain(may_have_it);
        let names = |hosts: Vec<HostId>| hosts.into_iter().map(|host| self.name(host).to_owned()).collect();
        let refusals: Vec<_> = self.refusals_with(workload, memory_left).collect();
        WorkloadStatus {
            name: workload.name.clone(),
            id: id.0,
            home: self.cluster.home_site(workload).map(|site| site.name.clone()),
            desired: if is_stopped { DesiredState::Stopped } else { DesiredState::Running },
            unmanaged_ms: self.admin.admin_state().unmanaged_left(id, now).map(|left| left.0),
            on: those(&|_| true),
            not_yet_on: those(&|busy| busy != Busy::Runs),
            claimed_on: those(&|busy| busy == Busy::Starts),
            waits_for: names(waits_for),
            may_run_on: names(may_run_on),
            can_run_on: self
                .is_quorate(now)
                .then(|| names(self.could_move_to(workload, !refusals.is_empty()))),
            lacks: self.lacks(workload, memory_left),
            // Only the agent's readings have these two.
            doubt: None,
            doubt_before_start: None,
            pinned_to: match self.cluster.home_site(workload) {
                _ if workload.hosts.len() == 1 => Some(Pinned::Host),
                Some(home) if workload.hosts.iter().all(|host| home.contains(*host)) => Some(Pinned::Site),
                Some(_) | None => None,
            },
            refusals: Some(refusals),
            // Since when is not the engine's to say.
            down_for_ms: None,
            running_for_ms: None,
            here: match self.workloads.here().get(&id) {
                // The start has failed, and the agent cannot end what it left.
                Some(LocalWorkload::Unseen | LocalWorkload::Running | LocalWorkload::Starting) | None
                    if self.is_unknown(id) =>
                {
                    LocalState::Unknown
                }
                _ if migrates => LocalState::Running,
                _ if is_paused => LocalState::Paused,
                Some(LocalWorkload::Unseen) => LocalState::Unread,
                Some(LocalWorkload::Claimed(_)) => LocalState::Claimed,
                Some(LocalWorkload::Intended(..) | LocalWorkload::Starting | LocalWorkload::Broken(_)) => {
                    LocalState::Starting
                }
                Some(LocalWorkload::Running) => LocalState::Running,
                Some(LocalWorkload::Stopping { .. }) => LocalState::Stopping,
                None if self.has_failed(id) => LocalState::Failed,
                None => LocalState::Stopped,
            },
            part: self.workloads.starting_part(id).cloned(),
            last_failure: self.workloads.last_failure(id).cloned(),
            killed_ms: None,
            next_try_ms: self.next_try_in(id, now).map(|left| left.0),
            // Whether this host has it is not the engine's to say.
            addresses: workload
                .addresses_at_all_sites()
                .map(|(ip, site)| AddressStatus {
                    ip,
                    site: site.cloned(),
                    held_ms: None,
                    announced_ms: None,
                })
                .collect(),
            peer_check: self.peer_check_status(workload),
            last_runs: std::collections::BTreeMap::new(),
            check: self.check_status(workload).filter(|_| !is_paused && !self.is_unmanaged(id)),
            guest,
            copies: self.copies_status(workload),
        }
    }

    /// The hosts of a workload that are neither heard nor known to be off. They may have a quorum of their own, so any of them may have
    /// started the workload since its last heartbeat.
    fn silent_hosts_of(&self, workload: &crate::config::Workload, now: Time) -> Vec<HostId> {
        let mut silent = Vec::new();
        for host in workload.hosts.iter().filter_map(|host| self.cluster.host(*host)) {
            if host.id == self.me.host || self.heard().any(|last| last.heartbeat.from.host == host.id) {
                continue;
            }
            if !self.host_status(host, now).is_out() {
                silent.push(host.id);
            }
        }
        silent
    }

    fn check_status(&self, workload: &crate::config::Workload) -> Option<CheckStatus> {
        let runs = self.workloads.here().get(&workload.id) == Some(&LocalWorkload::Running);
        workload.checks().next().filter(|_| runs)?;
        let (state, why) = match self.answering(workload.id) {
            None | Some(Answering::NotYet) => (CheckState::Waiting, None),
            Some(Answering::Yes) => (CheckState::Answers, None),
            Some(Answering::Fails(why)) => (CheckState::Failing, Some(why)),
            Some(Answering::Hangs { why, .. }) => (CheckState::Hangs, Some(why)),
            Some(Answering::Unknown(why)) => (CheckState::Unknown, Some(why)),
        };
        Some(CheckStatus { state, why: why.cloned() })
    }
}
