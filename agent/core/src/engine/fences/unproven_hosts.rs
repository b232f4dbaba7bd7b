//! Explains to operators why a lost host is not proven dead, and what they can do about it.
//!
//! The workloads of an unreachable host cannot start elsewhere until the host is proven dead, normally by a
//! fence. The texts here appear in alarms and in `palisade status`. Every command that a text suggests has to
//! work in the state in which the text is shown.
//!
//! A host is *spared* while the *fence budget*, the limit on automatic fences, keeps it from being powered
//! off. Its fence is then read-only: it can only find out that the host is already off.

use palisade_ladder::DeviceReading;
use palisade_proto::{HostId, Incarnation, Time};

use crate::engine::Engine;
use crate::record::AlarmCode;

impl Engine {
    /// Returns each lost member whose fence is held back or failing, with an explanation.
    pub(in crate::engine) fn hosts_not_proven_dead(&self) -> Vec<(Incarnation, String)> {
        self.electorate
            .living_voters()
            .filter(|member| self.needs_fencing(*member))
            .filter_map(|victim| Some((victim, self.not_proven_dead_reason(victim)?)))
            .collect()
    }

    /// Explains what keeps `victim` from being proven dead. Returns `None` while fencing proceeds normally.
    pub(in crate::engine) fn not_proven_dead_reason(&self, victim: Incarnation) -> Option<String> {
        if self.return_awaited_until(victim).is_some() {
            return None;
        }
        if self.is_fence_at_other_site_stuck(victim) {
            return Some(format!(
                "No fence has succeeded, and {}. {}",
                self.describe_unreachable_devices(victim.host),
                self.not_proven_dead_hint(victim)
            ));
        }
        if self.fences.running.contains_key(&victim) {
            return self.describe_stuck_fence(victim);
        }
        if let Some(error) = self.health.journal_error() {
            return Some(format!(
                "No host is fenced while the audit log cannot be written ({error}): check the disk of /var/lib/palisade"
            ));
        }
        if self.is_fencing_in_shadow_mode() {
            return Some(format!(
                "Fencing is in shadow mode, so unreachable hosts are not fenced. {}",
                self.not_proven_dead_hint(victim)
            ));
        }
        if self.is_disarmed() {
            return Some(
                "An operator has disarmed fencing. To let the failover continue, run `palisade arm`"
                    .to_owned(),
            );
        }
        None
    }

    /// Whether only a member at another site can power `victim` off, and either there is no such member or
    /// its fence is taking too long.
    fn is_fence_at_other_site_stuck(&self, victim: Incarnation) -> bool {
        if self.cluster.can_reach_power_devices(self.me.host, victim.host) {
            return false;
        }
        let timing = self.timing();
        let deadline = self.member_lost_at(victim).after(timing.fence_delay).after(timing.order_deadline);
        let is_overdue = self.now >= deadline && !self.awaits_power_off(victim.host);
        is_overdue || self.power_switcher_of(victim.host).is_none()
    }

    fn describe_stuck_fence(&self, victim: Incarnation) -> Option<String> {
        let name = self.host_name(victim.host);
        match self.reading_of_spared_host(victim) {
            Some(DeviceReading::On) => Some(format!(
                "Automatic fencing is paused, because too many hosts were fenced recently. To power {name} off, run `palisade fence {name}`"
            )),
            Some(_) => Some(format!(
                "Automatic fencing is paused, and no fence device reports whether the host is on. {}",
                self.not_proven_dead_hint(victim)
            )),
            None if self.alarms.is_active((victim.host, AlarmCode::FenceFailed)) => Some(format!(
                "No fence device could confirm that the host is off. {}",
                self.not_proven_dead_hint(victim)
            )),
            None => None,
        }
    }

    /// If `victim` is spared, returns its last power reading, which is `On` or `Unknown`. A host does not
    /// count as spared until it has been read, because fencing a host that is already off needs no budget.
    fn reading_of_spared_host(&self, victim: Incarnation) -> Option<DeviceReading> {
        // A fence is also read-only while the victim still has time to return, or while all remaining hosts
        // may be about to lose power. Neither case is due to the budget.
        let is_held_back_by_budget = self.has_read_only_fence(victim)
            && self.is_any_member_sure_to_stay_on()
            && self.fence_delay_end(victim).is_none();
        if !is_held_back_by_budget {
            return None;
        }
        let reading = self.fences.running.get(&victim)?.power_fence.last_reading();
        reading.filter(|reading| *reading != DeviceReading::Off)
    }

    /// Returns the message of the alarm about the spent fence budget, if any host is spared.
    pub(super) fn describe_spent_budget(&self) -> Option<String> {
        let spared_hosts: Vec<String> =
            self.fences.running.keys().filter_map(|victim| self.describe_spared_host(*victim)).collect();
        if spared_hosts.is_empty() {
            return None;
        }
        let budget = self.cluster.fencing.budget;
        Some(format!(
            "automatic fencing is paused, because the limit of {} in {} has been reached. {}",
            if budget == 1 { "1 fence".to_owned() } else { format!("{budget} fences") },
            self.cluster.fencing.budget_window,
            spared_hosts.join(". ")
        ))
    }

    fn describe_spared_host(&self, victim: Incarnation) -> Option<String> {
        let reading = self.reading_of_spared_host(victim)?;
        let name = self.host_name(victim.host);
        let waiting_clause = match self.workloads_waiting_for(victim).as_slice() {
            [] => String::new(),
            [workload] => format!(", and workload {workload} waits until it is off"),
            workloads => format!(", and workloads {} wait until it is off", workloads.join(", ")),
        };
        let hint = if reading == DeviceReading::On {
            format!("To power {name} off, run `palisade fence {name}`")
        } else {
            self.not_proven_dead_hint(victim)
        };
        Some(format!("{name} is unreachable{waiting_clause}. {hint}"))
    }

    /// Returns the time at which a held-back or failed fence of `victim` is tried again.
    pub(in crate::engine) fn next_fence_at(&self, victim: Incarnation) -> Option<Time> {
        let fence = self.fences.running.get(&victim)?;
        if !self.has_read_only_fence(victim) {
            fence.power_fence.retry_at()
        } else if let Some(delay_end) = self.fence_delay_end(victim) {
            Some(delay_end)
        } else if self.is_any_member_sure_to_stay_on() {
            self.budget_free_at()
        } else {
            self.gap_expires_at()
        }
    }

    /// Returns a hint that tells the operator what to do when the fence devices of `victim` cannot prove that
    /// it is off.
    pub(in crate::engine) fn not_proven_dead_hint(&self, victim: Incarnation) -> String {
        let name = self.host_name(victim.host);
        if self.awaits_power_off(victim.host) {
            return format!(
                "Wait: {name} is being powered off, which may take {}",
                self.power_timeout(victim.host)
            );
        }
        if let Some((_, reset_limit)) = self.watchdog_countdown_of(victim) {
            return format!(
                "Wait: the hardware watchdog of {name} resets it within {reset_limit} after the last contact. Then {name} counts as off"
            );
        }
        if self.recent_heartbeat_of(victim).is_some() {
            return format!(
                "{name} still answers, so it is running: repair the network between {name} and the other hosts, or shut {name} down"
            );
        }
        format!("Make sure that {name} has no power, then run {}", self.confirm_off_command(victim.host))
    }

    /// Returns the command with which an operator confirms that `host` is off. The confirmation has to be
    /// signed if the configuration lists operators.
    pub(in crate::engine) fn confirm_off_command(&self, host: HostId) -> String {
        let name = self.host_name(host);
        if self.cluster.operators.is_empty() {
            format!("`palisade confirm {name} --checked TEXT`")
        } else {
            format!("`palisade confirm {name} --checked TEXT --key FILE`")
        }
    }
}
