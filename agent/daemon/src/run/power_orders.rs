//! The power orders under way, and until when each may still be put on the wire (SAFE-2). The engine checked the quorum when it
//! gave the order; the device may be reached seconds later, and by more copies than one. So each order carries a
//! [`SendDeadline`] that this loop renews at each turn, and that runs out by itself if the loop does not turn.

use std::collections::BTreeMap;

use palisade_core::action::DeviceOrderId;
use palisade_devices::SendDeadline;
use palisade_proto::Time;

use super::clock;

#[derive(Debug, Default)]
pub(super) struct PowerOrderDeadlines {
    under_way: BTreeMap<DeviceOrderId, (SendDeadline, Time)>,
}

impl PowerOrderDeadlines {
    /// A power order is handed over that may be sent until `until`, and is given up at `deadline`.
    pub(super) fn begin(&mut self, id: DeviceOrderId, until: Time, deadline: Time) -> SendDeadline {
        let send_deadline = SendDeadline::new(us(until.min(deadline)), clock::now_upper_bound_us);
        self.under_way.insert(id, (send_deadline.clone(), deadline));
        send_deadline
    }

    /// After each input: what the engine says of each order now. One that has ended is never taken up again, whatever
    /// quorum this host has later.
    pub(super) fn update_deadlines(&mut self, until: impl Fn(DeviceOrderId) -> Option<Time>) {
        self.under_way.retain(|id, (send_deadline, deadline)| match until(*id) {
            Some(until) => {
                send_deadline.set(us(until.min(*deadline)));
                true
            }
            None => {
                // SAFE-2: answered, cancelled or without a quorum: no further copy, not even until the device's task hears of it.
                send_deadline.expire();
                false
            }
        });
    }
}

fn us(time: Time) -> u64 {
    time.0.saturating_mul(1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_2_an_order_is_renewed_up_to_its_deadline_and_never_after_the_quorum_was_lost() {
        let now = clock::now_upper_bound_us() / 1000;
        let (past, soon, far) = (Time(now - 1), Time(now + 60_000), Time(now + 120_000));
        let mut orders = PowerOrderDeadlines::default();
        let (kept, lost) =
            (orders.begin(DeviceOrderId(1), past, far), orders.begin(DeviceOrderId(2), soon, far));
        assert!(!kept.is_valid() && lost.is_valid());
        orders.update_deadlines(|id| (id == DeviceOrderId(1)).then_some(soon));
        assert!(kept.is_valid() && !lost.is_valid());
        orders.update_deadlines(|_| Some(far));
        assert!(kept.is_valid() && !lost.is_valid(), "standing that comes back is not the order's");
        let late = orders.begin(DeviceOrderId(3), soon, past);
        orders.update_deadlines(|_| Some(far));
        assert!(!late.is_valid(), "standing is longer than the order's time");
    }
}
