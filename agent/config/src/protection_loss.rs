//! Compares two configurations, and lists the protection that the new one gives up, so that the operator can
//! be warned before it takes effect.

use crate::cluster::{Cluster, OnQuorumLoss};
use crate::fencing::FencingMode;
use crate::host::Host;
use crate::workload::Workload;

impl Cluster {
    /// Returns one sentence for each protection that is lost if `new` replaces this configuration.
    #[must_use]
    pub fn protection_losses(&self, new: &Self) -> Vec<String> {
        let mut losses = Vec::new();
        if (self.fencing.mode, new.fencing.mode) == (FencingMode::Enforce, FencingMode::Shadow) {
            losses.push(
                "shadow mode begins: failed hosts are not fenced, and their workloads stay stopped. To end shadow mode, run `palisade enforce`"
                    .to_owned(),
            );
        }
        let before = self.tolerated_host_failures();
        let after = new.tolerated_host_failures();
        if after < before {
            losses.push(format!(
                "the hosts lose quorum if more than {after} of them fail at the same time. Before this change, {before} could fail. To prevent this, add a host or a [witness]"
            ));
        }
        let has_watchdog_proof =
            |cluster: &Self| cluster.watchdog.as_ref().is_some_and(|watchdog| watchdog.runs_while_frozen);
        if has_watchdog_proof(self) && !has_watchdog_proof(new) {
            losses.push(
                "the watchdogs no longer prove that a host is off. If a host loses power together with its BMC, its workloads wait for `palisade confirm`"
                    .to_owned(),
            );
        }
        let needs_new_watchdog_test =
            self.watchdog.as_ref().zip(new.watchdog.as_ref()).is_some_and(|(old, new)| {
                new.require_test
                    && (!old.require_test || new.device != old.device || new.reset_margin < old.reset_margin)
            });
        if needs_new_watchdog_test && has_watchdog_proof(self) && has_watchdog_proof(new) {
            losses.push("a watchdog that has not passed `palisade check watchdog` with these settings no longer proves that its host is off".to_owned());
        }
        let tolerated_longer_outage = self.on_quorum_loss == OnQuorumLoss::Keep
            || self.timing.quorum_loss_grace > new.timing.quorum_loss_grace;
        if new.assumes_independent_links && tolerated_longer_outage {
            losses.push(format!(
                "with a watchdog and two links on each host, an outage of all links kills the workloads after {}. If one switch carries all links, set `independent_links = false` in [timing]",
                new.timing.quorum_loss_grace
            ));
        }
        losses.extend(new.hosts.iter().filter_map(|host| self.lost_fencing_warning(new, host)));
        losses.extend(new.workloads.iter().filter_map(|workload| self.lost_failover_warning(new, workload)));
        losses
    }

    /// Returns how many hosts can fail at once while the others keep a quorum.
    fn tolerated_host_failures(&self) -> usize {
        let needed = self.votes_needed(self.hosts.iter().map(|host| host.id));
        self.hosts.len().saturating_sub(needed.min_votes(self.witness.is_some()))
    }

    fn lost_fencing_warning(&self, new: &Self, host: &Host) -> Option<String> {
        let had_device = self.devices_of(host.id).next().is_some();
        let has_device = new.devices_of(host.id).next().is_some();
        if !had_device || has_device {
            return None;
        }
        Some(format!(
            "{0} can no longer be fenced. If it fails, its workloads stay stopped. To prevent this, add a [[device]] for {0}",
            host.name
        ))
    }

    fn lost_failover_warning(&self, new: &Self, workload: &Workload) -> Option<String> {
        let before = self.workload(workload.id)?;
        let &[only_host] = workload.hosts.as_slice() else { return None };
        if before.hosts.len() <= 1 {
            return None;
        }
        let only_host = new.host(only_host)?;
        Some(format!(
            "workload {} can run only on {1}. If {1} fails, the workload stays stopped. To prevent this, add more `hosts` to it",
            workload.name, only_host.name
        ))
    }
}
