//! What went wrong during one command that then ran out of time: the difference between a silent BMC and a babbling one.

use std::time::Duration;

use palisade_ladder::DeviceError;
use palisade_os::time::duration_ms;

use super::login::LoginStep;
use super::rmcp::DiscardReason;

/// After so many logins that stop right after the user's name, the network's losses do not explain it.
const NAMES_IGNORED_MIN: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct IpmiTimeoutDiagnosis {
    garbage: u32,
    last_garbage: &'static str,
    /// Logins that got as far as the user's name, if none got further.
    names_ignored: u32,
    name_answered: bool,
    unreachable: Option<String>,
}

impl IpmiTimeoutDiagnosis {
    /// A datagram was passed over.
    pub(super) fn note_discarded(&mut self, ignored: DiscardReason) {
        match ignored {
            DiscardReason::Garbage(why) => {
                self.garbage = self.garbage.saturating_add(1);
                self.last_garbage = why;
            }
            // Late and doubled datagrams are how UDP is, and say nothing about the BMC.
            DiscardReason::NotOurs | DiscardReason::Replayed => {}
        }
    }

    /// A step of a login went out.
    pub(super) fn note_step_sent(&mut self, at: LoginStep) {
        if at == LoginStep::RakpMessage2 {
            self.names_ignored = self.names_ignored.saturating_add(1);
        }
    }

    /// A step of a login was answered.
    pub(super) fn note_step_answered(&mut self, at: LoginStep) {
        self.name_answered |= at == LoginStep::RakpMessage2;
    }

    pub(super) fn note_unreachable(&mut self, error: &std::io::Error) {
        self.unreachable = Some(error.to_string());
    }

    /// The name of a command's end at its deadline.
    pub(super) fn to_device_error(&self, waited: Duration) -> DeviceError {
        let waited_ms = duration_ms(waited);
        if self.garbage > 0 {
            let (count, last) = (self.garbage, self.last_garbage);
            let detail = format!(
                "the BMC sent {count} invalid packets within {waited_ms} ms. The last problem: {last}"
            );
            return DeviceError::MalformedResponse { detail };
        }
        if self.names_ignored >= NAMES_IGNORED_MIN && !self.name_answered {
            // Not a refused login, which would have the next order wait: silence may be slowness as well.
            let detail = format!(
                "the BMC did not answer after it had received the user name ({} attempts in {waited_ms} ms). \
                 The user name is wrong, or the BMC is slow",
                self.names_ignored
            );
            return DeviceError::MalformedResponse { detail };
        }
        match &self.unreachable {
            Some(error) => DeviceError::Unreachable { error: error.clone() },
            None => DeviceError::NoAnswer { waited_ms },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deadline_is_named_after_what_was_heard() {
        let waited = Duration::from_millis(250);
        let mut trouble = IpmiTimeoutDiagnosis::default();
        assert_eq!(trouble.to_device_error(waited), DeviceError::NoAnswer { waited_ms: 250 });
        trouble.note_discarded(DiscardReason::Replayed);
        trouble.note_discarded(DiscardReason::NotOurs);
        assert_eq!(trouble.to_device_error(waited), DeviceError::NoAnswer { waited_ms: 250 });
        (0..NAMES_IGNORED_MIN).for_each(|_| trouble.note_step_sent(LoginStep::RakpMessage2));
        assert!(
            trouble
                .to_device_error(waited)
                .to_string()
                .contains("The user name is wrong, or the BMC is slow")
        );
        trouble.note_discarded(DiscardReason::Garbage("checksum"));
        assert!(matches!(trouble.to_device_error(waited), DeviceError::MalformedResponse { .. }));
    }
}
