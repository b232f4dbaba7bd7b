//! Whether a program that keeps a copy hangs. The engine waits for its reports without a time limit.

/// A program hangs if it has missed so many signs of life. They are counted, because the agent may have stood still together with the program.
const MISSED_MAX: u32 = 6;

/// The silence on one connection.
#[derive(Default)]
pub(super) struct Silence {
    missed: u32,
    /// `None`: the program has said nothing yet. One of an earlier release gives no signs of life.
    gives_signs: Option<bool>,
}

impl Silence {
    /// The program has sent a message.
    pub(super) fn end(&mut self, is_sign_of_life: bool) {
        self.missed = 0;
        self.gives_signs = Some(is_sign_of_life || self.gives_signs == Some(true));
    }

    /// A sign of life is due.
    pub(super) fn grow(&mut self) {
        self.missed = self.missed.saturating_add(u32::from(self.gives_signs != Some(false)));
    }

    pub(super) fn is_too_long(&self) -> bool {
        self.missed >= MISSED_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_of_an_earlier_release_may_be_silent_once_it_has_answered() {
        for (messages, hangs) in
            [(&[][..], true), (&[true, false], true), (&[false, true], true), (&[false], false)]
        {
            let mut silence = Silence::default();
            silence.grow();
            messages.iter().for_each(|is_sign_of_life| silence.end(*is_sign_of_life));
            (1..MISSED_MAX).for_each(|_| silence.grow());
            assert_eq!(silence.is_too_long(), messages.is_empty());
            silence.grow();
            assert_eq!(silence.is_too_long(), hangs, "{messages:?}");
        }
    }
}
