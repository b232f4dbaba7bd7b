//! Collects evidence during an IPMI command, so that a timeout can be reported with its likely cause: invalid
//! packets, a wrong user name, an unreachable BMC, or no response at all.

use std::time::Duration;

use palisade_ladder::DeviceError;
use palisade_os::time::duration_ms;

use super::login::LoginStep;
use super::rmcp::DiscardReason;

/// The number of logins that must go unanswered after the user name was sent, before the error suggests a
/// wrong user name. Fewer unanswered logins could be caused by packet loss.
const MIN_UNANSWERED_USER_NAMES: u32 = 3;

/// The problems that were observed during one command.
#[derive(Debug, Default)]
pub(super) struct IpmiTimeoutDiagnosis {
    invalid_packets: u32,
    /// The reason why the last invalid packet was discarded.
    last_problem: &'static str,
    /// The number of logins that have reached the step that sends the user name.
    user_names_sent: u32,
    user_name_was_answered: bool,
    unreachable_error: Option<String>,
}

impl IpmiTimeoutDiagnosis {
    /// Records that a received datagram was discarded.
    pub(super) fn note_discarded(&mut self, reason: DiscardReason) {
        match reason {
            DiscardReason::Invalid(problem) => {
                self.invalid_packets = self.invalid_packets.saturating_add(1);
                self.last_problem = problem;
            }
            // Late and duplicated datagrams are normal with UDP, and do not indicate a problem.
            DiscardReason::Unrelated | DiscardReason::Replayed => {}
        }
    }

    /// Records that the request for a login step was sent.
    pub(super) fn note_step_sent(&mut self, step: LoginStep) {
        if step == LoginStep::RakpMessage2 {
            self.user_names_sent = self.user_names_sent.saturating_add(1);
        }
    }

    /// Records that the BMC has answered a login step.
    pub(super) fn note_step_answered(&mut self, step: LoginStep) {
        self.user_name_was_answered |= step == LoginStep::RakpMessage2;
    }

    pub(super) fn note_unreachable(&mut self, error: &std::io::Error) {
        self.unreachable_error = Some(error.to_string());
    }

    /// Returns the error for a command that has timed out after `waited`.
    pub(super) fn to_device_error(&self, waited: Duration) -> DeviceError {
        let waited_ms = duration_ms(waited);
        if self.invalid_packets > 0 {
            let Self { invalid_packets, last_problem, .. } = self;
            let detail = format!(
                "the BMC sent {invalid_packets} invalid packets within {waited_ms} ms. The last problem: {last_problem}"
            );
            return DeviceError::MalformedResponse { detail };
        }
        if self.user_names_sent >= MIN_UNANSWERED_USER_NAMES && !self.user_name_was_answered {
            // Do not report `LoginRefused`. The caller backs off after that error, which would needlessly
            // delay fencing if the BMC is only slow.
            let detail = format!(
                "the BMC did not answer after it had received the user name ({} attempts in {waited_ms} ms). \
                 The user name is wrong, or the BMC is slow",
                self.user_names_sent
            );
            return DeviceError::MalformedResponse { detail };
        }
        match &self.unreachable_error {
            Some(error) => DeviceError::Unreachable { error: error.clone() },
            None => DeviceError::NoAnswer { waited_ms },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_reported_with_its_likely_cause() {
        let waited = Duration::from_millis(250);
        let mut diagnosis = IpmiTimeoutDiagnosis::default();
        assert_eq!(diagnosis.to_device_error(waited), DeviceError::NoAnswer { waited_ms: 250 });
        diagnosis.note_discarded(DiscardReason::Replayed);
        diagnosis.note_discarded(DiscardReason::Unrelated);
        assert_eq!(diagnosis.to_device_error(waited), DeviceError::NoAnswer { waited_ms: 250 });
        for _ in 0..MIN_UNANSWERED_USER_NAMES {
            diagnosis.note_step_sent(LoginStep::RakpMessage2);
        }
        assert!(
            diagnosis
                .to_device_error(waited)
                .to_string()
                .contains("The user name is wrong, or the BMC is slow")
        );
        diagnosis.note_discarded(DiscardReason::Invalid("checksum"));
        assert!(matches!(diagnosis.to_device_error(waited), DeviceError::MalformedResponse { .. }));
    }
}
