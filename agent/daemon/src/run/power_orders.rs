//! Limits the time during which a power order may be sent to a fence device, such as a BMC (SAFE-2).
//!
//! Only a host with a quorum may power another one off. The quorum is checked when the order is created, but
//! the driver may need seconds to reach the device, and may retransmit. So each order carries a
//! [`SendDeadline`], which the driver checks before every transmission. The agent's main loop renews the
//! deadline for as long as the quorum lasts. If that loop hangs, the deadline simply expires.
//!
//! Tags such as SAFE-2 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::collections::BTreeMap;

use palisade_core::action::DeviceOrderId;
use palisade_devices::SendDeadline;
use palisade_proto::Time;

use super::clock::{now_upper_bound_us, time_to_us};

/// The send deadlines of all power orders that are in progress.
#[derive(Debug, Default)]
pub(super) struct PowerOrderDeadlines {
    in_progress: BTreeMap<DeviceOrderId, PowerOrder>,
}

#[derive(Debug)]
struct PowerOrder {
    /// Shared with the driver of the device.
    send_deadline: SendDeadline,
    /// When the order times out. The send deadline is never renewed beyond this.
    timeout_at: Time,
}

impl PowerOrderDeadlines {
    /// Starts tracking an order that may be sent until `send_until`, and times out at `timeout_at`. Returns
    /// the deadline for its driver.
    pub(super) fn begin(&mut self, id: DeviceOrderId, send_until: Time, timeout_at: Time) -> SendDeadline {
        let send_deadline = SendDeadline::new(time_to_us(send_until.min(timeout_at)), now_upper_bound_us);
        self.in_progress.insert(id, PowerOrder { send_deadline: send_deadline.clone(), timeout_at });
        send_deadline
    }

    /// Renews each deadline to the time that `valid_until` returns for its order. If it returns `None`, the
    /// order is revoked permanently, even if the quorum returns later.
    pub(super) fn update_deadlines(&mut self, valid_until: impl Fn(DeviceOrderId) -> Option<Time>) {
        self.in_progress.retain(|id, order| match valid_until(*id) {
            Some(send_until) => {
                order.send_deadline.set(time_to_us(send_until.min(order.timeout_at)));
                true
            }
            None => {
                // SAFE-2: the order was answered or cancelled, or the quorum is lost. Retransmissions have to
                // stop now, without waiting for a message to reach the driver.
                order.send_deadline.expire();
                false
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_2_a_deadline_is_not_renewed_after_a_timeout_or_quorum_loss() {
        let now = now_upper_bound_us() / 1000;
        let past = Time(now - 1);
        let soon = Time(now + 60_000);
        let far = Time(now + 120_000);
        let mut orders = PowerOrderDeadlines::default();
        let renewed = orders.begin(DeviceOrderId(1), past, far);
        let revoked = orders.begin(DeviceOrderId(2), soon, far);
        assert!(!renewed.is_valid() && revoked.is_valid());
        orders.update_deadlines(|id| if id == DeviceOrderId(1) { Some(soon) } else { None });
        assert!(renewed.is_valid() && !revoked.is_valid());
        orders.update_deadlines(|_| Some(far));
        assert!(
            renewed.is_valid() && !revoked.is_valid(),
            "a revoked order must stay revoked when the quorum returns"
        );
        let timed_out = orders.begin(DeviceOrderId(3), soon, past);
        orders.update_deadlines(|_| Some(far));
        assert!(!timed_out.is_valid(), "a renewed quorum must not extend the order's own timeout");
    }
}
