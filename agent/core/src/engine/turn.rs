//! One turn of the engine: the work that is done before and after each input.
//!
//! Every `handle_*` method calls `begin_input`, applies its input, and then calls `run_state_machines`. That
//! method runs each subsystem once, in five phases. Each phase relies on the results of the phases before it,
//! so a decision is never based on a quorum or a membership that the same input has already invalidated.

use palisade_proto::Time;

use super::Engine;

impl Engine {
    /// Advances the engine's clock before an input is applied.
    ///
    /// An expired quorum is ended first, so that a host that was frozen notices the loss before it acts on
    /// anything.
    pub(super) fn begin_input(&mut self, now: Time) {
        self.now = self.now.max(now);
        self.detect_stall();
        if let Some(expiry) = self.quorum.held_until()
            && now >= expiry
        {
            // Date the loss of the quorum to its expiry, which may be long ago if this host was frozen.
            self.end_quorum(expiry);
        }
        self.refresh_view();
    }

    /// Works out all consequences of the input that has just been applied.
    pub(super) fn run_state_machines(&mut self) {
        self.next_wakeup = self.now.after(self.cluster.timing.heartbeat_interval);
        if self.has_exited {
            return;
        }
        self.update_membership();
        self.update_quorum();
        self.fence_lost_hosts();
        self.manage_workloads();
        self.communicate();
    }

    /// Phase 1: decides which hosts are members, and which of them this host can reach.
    ///
    /// The view (the connected members) is chosen from the electorate (all voters), so dead voters are
    /// removed first. The steps that form a new cluster or admit a new member then use that view.
    fn update_membership(&mut self) {
        self.run_agent_restart();
        self.run_unverified_workloads();
        self.shrink_electorate();
        self.refresh_view();
        self.run_cold_start();
        self.run_site_change();
        self.run_admission();
    }

    /// Phase 2: counts the votes, and reacts if this host has no quorum.
    ///
    /// The count follows phase 1, because the number of votes needed depends on the electorate. A host
    /// without a quorum kills its workloads after a grace period. The two steps that can make the host leave
    /// the cluster check whether the workloads have been killed, so they run afterwards.
    fn update_quorum(&mut self) {
        self.refresh_quorum();
        self.enforce_quorum_grace();
        self.yield_to_other_site();
        self.leave_before_watchdog_reset();
        self.update_site_lost_alarm();
    }

    /// Phase 3: starts and advances fences.
    ///
    /// Only a host with a quorum may fence, so this follows phase 2. It precedes phase 4, so that the
    /// workloads of a host that is proven dead here can be placed in the same turn.
    fn fence_lost_hosts(&mut self) {
        self.lost_hosts.set_coordinator(self.is_coordinator(self.now), self.now);
        self.run_fences();
    }

    /// Phase 4: decides which workloads stop, move or start on this host.
    ///
    /// The steps that make this host give up or refuse a workload come first, so that the placement sees
    /// their results. Claims, in which this host announces that it will start a workload, come last. They
    /// depend on the placement, and on whether the local replica of the workload's data is ready to become
    /// the primary.
    fn manage_workloads(&mut self) {
        self.run_admin_orders();
        self.run_power_down();
        self.run_health_evacuation();
        self.run_blocked_stops();
        self.recover_hung_services();
        self.run_reader_workloads();
        self.run_moves();
        self.run_arrivals();
        self.resolve_double_runs();
        self.run_outside_workloads();
        self.run_new_workloads();
        // `run_guests` detects virtual machines that have lost their storage. `run_storage_fences` may then
        // have their host fenced.
        self.run_guests();
        self.run_storage_fences();
        self.run_affinity();
        self.run_failure_backoff();

        self.run_placement();
        self.run_replication();
        self.run_claims();
    }

    /// Phase 5: feeds the watchdog, and sends the results of this turn to the peers and the witness.
    ///
    /// This phase is last, so that a heartbeat describes the state after all decisions. A host that is
    /// leaving sends only the announcements of its exit.
    fn communicate(&mut self) {
        self.run_leave();
        if self.has_exited || self.is_announcing_exit() {
            if self.has_left_with_process_running() {
                self.update_peer_alarms();
            }
            return;
        }
        self.feed_watchdog();
        self.update_peer_alarms();
        self.send_heartbeat_if_due();
        self.ask_witness();
    }
}
