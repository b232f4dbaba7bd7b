//! Why nothing proves that a lost host is off, and what helps. These are the words of alarms and of `palisade status`: each command that
//! they name works in the state in which they are shown.

use palisade_ladder::DeviceReading;
use palisade_proto::{HostId, Incarnation, Time};

use crate::engine::Engine;
use crate::record::AlarmCode;
use palisade_config::FencingMode;

impl Engine {
    /// The lost hosts that are not proven dead because no fence is sent or none succeeds. Each with the reason and the way out.
    pub(in crate::engine) fn hosts_not_proven_dead(&self) -> Vec<(Incarnation, String)> {
        let victims = self.electorate.living_voters().filter(|who| self.needs_fencing(*who));
        victims.filter_map(|who| Some((who, self.not_proven_dead_reason(who)?))).collect()
    }

    pub(in crate::engine) fn not_proven_dead_reason(&self, who: Incarnation) -> Option<String> {
        if self.return_awaited_until(who).is_some() {
            return None;
        }
        if !self.cluster.can_reach_power_devices(self.me.host, who.host) {
            let lost = self.quorum.outside_since(who).unwrap_or_else(|| self.counted_since(who));
            let is_late =
                self.now >= lost.after(self.timing().fence_delay).after(self.timing().order_deadline);
            if (is_late && !self.awaits_power_off(who.host)) || self.power_switcher_of(who.host).is_none() {
                return Some(format!(
                    "No fence has succeeded, and {}. {}",
                    self.describe_unreachable_devices(who.host),
                    self.not_proven_dead_hint(who)
                ));
            }
        }
        if self.fences.running.contains_key(&who) {
            return self.why_spared(who).or_else(|| {
                let failed = self.alarms.is_active((who.host, AlarmCode::FenceFailed));
                failed.then(|| {
                    format!(
                        "No fence device could confirm that the host is off. {}",
                        self.not_proven_dead_hint(who)
                    )
                })
            });
        }
        if let Some(error) = self.health.journal_error() {
            return Some(format!(
                "No host is fenced while the audit log cannot be written ({error}): check the disk of /var/lib/palisade"
            ));
        }
        if self.cluster.fencing.mode == FencingMode::Shadow {
            return Some(format!(
                "Fencing is in shadow mode, so lost hosts are not fenced. {}",
                self.not_proven_dead_hint(who)
            ));
        }
        self.is_disarmed().then(|| "An operator has disarmed fencing: run `palisade arm`".to_owned())
    }

    /// Of a host that is lost while the fence budget is spent: that it is not powered off, and the way out. `None` for others, and until its
    /// fence devices were asked, since a host that is already off does not count towards the budget.
    fn why_spared(&self, who: Incarnation) -> Option<String> {
        let is_spared = self.has_read_only_fence(who)
            && self.will_one_host_stay_on()
            && self.fence_delay_end(who).is_none();
        let reads = self.fences.running.get(&who).filter(|_| is_spared)?.power_fence.last_reading();
        let host = self.host_name(who.host);
        match reads {
            Some(DeviceReading::On) => Some(format!(
                "The fence budget is spent, so the host is not powered off automatically: run `palisade fence {host}`"
            )),
            Some(DeviceReading::Unknown) => Some(format!(
                "The fence budget is spent, and no fence device reports whether the host is on. {}",
                self.not_proven_dead_hint(who)
            )),
            Some(DeviceReading::Off) | None => None,
        }
    }

    /// The alarm about a spent fence budget, while it keeps a lost host from being powered off.
    pub(super) fn describe_spent_budget(&self) -> Option<String> {
        let spared = self.fences.running.keys().filter(|who| self.why_spared(**who).is_some());
        let told: Vec<String> = spared.map(|who| self.spared_in_words(*who)).collect();
        let (budget, window) = (self.cluster.fencing.budget, self.cluster.fencing.budget_window);
        (!told.is_empty()).then(|| {
            format!(
                "the fence budget of {budget} in {window} is spent: no further host is powered off automatically. {}",
                told.join(". ")
            )
        })
    }

    fn spared_in_words(&self, who: Incarnation) -> String {
        let host = self.host_name(who.host);
        let waiting = self.workloads_waiting_for(who);
        let waiting = match waiting.as_slice() {
            [] => String::new(),
            [one] => format!(", and workload {one} waits until it is off"),
            all => format!(", and workloads {} wait until it is off", all.join(", ")),
        };
        let reads_on = self
            .fences
            .running
            .get(&who)
            .is_some_and(|it| it.power_fence.last_reading() == Some(DeviceReading::On));
        let remedy = match reads_on {
            true => format!("To power it off, run `palisade fence {host}`"),
            false => self.not_proven_dead_hint(who),
        };
        format!("{host} is lost{waiting}. {remedy}")
    }

    /// When this host tries to fence a lost host again, if nothing is under way now.
    pub(in crate::engine) fn next_fence_at(&self, who: Incarnation) -> Option<Time> {
        let running = self.fences.running.get(&who)?;
        match self.has_read_only_fence(who) {
            true if let Some(end) = self.fence_delay_end(who) => Some(end),
            true if self.will_one_host_stay_on() => self.budget_free_at(),
            true => self.gap_expires_at(),
            false => running.power_fence.retry_at(),
        }
    }

    /// What helps where the fence devices of a lost host do not.
    pub(in crate::engine) fn not_proven_dead_hint(&self, who: Incarnation) -> String {
        let host = self.host_name(who.host);
        if self.awaits_power_off(who.host) {
            return format!(
                "Wait: {host} is being powered off, which may take {}",
                self.power_timeout(who.host)
            );
        }
        if let Some((_, bound)) = self.watchdog_countdown_of(who) {
            return format!(
                "Wait: the hardware watchdog of {host} resets it within {bound} after the last contact. Then {host} counts as off"
            );
        }
        if self.recent_heartbeat_of(who).is_some() {
            return format!(
                "{host} still answers, so it is running: repair the network between {host} and the other hosts, or shut {host} down"
            );
        }
        format!("Once you are sure that {host} is off, run {}", self.confirm_off_command(who.host))
    }

    /// The statement needs a signature where the configuration names operators.
    pub(in crate::engine) fn confirm_off_command(&self, host: HostId) -> String {
        let host = self.host_name(host);
        if self.cluster.operators.is_empty() {
            format!("`palisade confirm {host} --checked TEXT`")
        } else {
            format!("`palisade confirm {host} --checked TEXT --key FILE`")
        }
    }
}
