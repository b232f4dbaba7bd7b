//! Separates the advice in a message from its cause, so that the advice can be shown on a line of its own.
//!
//! An alarm is a single text in the status and in the audit log, and may come from an agent of an earlier
//! release. Its advice always comes last and is phrased as an instruction, which is how it is recognised. If
//! an instruction is not recognised, it simply stays with the cause.

use palisade_core::record::AlarmCode;

/// The verbs with which a sentence of advice begins.
const INSTRUCTIONS: [&str; 32] = [
    "add", "bring", "check", "choose", "copy", "correct", "create", "delete", "disable", "first", "find",
    "fix", "free", "increase", "install", "load", "look", "make", "migrate", "move", "power", "remove",
    "repair", "replace", "restart", "run", "see", "set", "start", "stop", "wait", "write",
];
/// The words that begin a condition or a purpose before an instruction, as in "If it is off, run ...".
const CONDITIONS: [&str; 7] = ["After", "For", "If", "On", "Once", "To", "When"];
/// The ways in which advice begins after a colon. These are narrower than [`INSTRUCTIONS`], because a colon
/// may also introduce another program's error, such as "start request repeated too quickly".
const INSTRUCTIONS_AFTER_COLON: [&str; 12] = [
    "check the",
    "check its ",
    "correct its ",
    "first run `",
    "install or ",
    "power it ",
    "power off the ",
    "repair the ",
    "replace the ",
    "run `",
    "see `",
    "stop it ",
];

/// Splits `message` into its cause and its advice.
pub(super) fn split(message: &str) -> (&str, Option<String>) {
    let mut bracket_depth = 0_usize;
    let mut is_in_command = false;
    for (index, character) in message.char_indices() {
        match character {
            '`' => is_in_command = !is_in_command,
            '(' => bracket_depth += 1,
            ')' => bracket_depth = bracket_depth.saturating_sub(1),
            '.' | ':' if bracket_depth == 0 && !is_in_command => {
                let (cause, rest) = message.split_at(index);
                if let Some(advice) = leading_advice(rest) {
                    return (cause, Some(advice));
                }
            }
            _ => {}
        }
    }
    (message, None)
}

/// If advice follows the punctuation mark at the start of `text`, returns it as a sentence.
fn leading_advice(text: &str) -> Option<String> {
    if let Some(rest) = text.strip_prefix(". ") {
        let sentence = rest.split(". ").next().unwrap_or(rest);
        return if is_advice(sentence) { Some(rest.to_owned()) } else { None };
    }
    let rest = text.strip_prefix(": ")?;
    if !INSTRUCTIONS_AFTER_COLON.iter().any(|start| rest.starts_with(start)) {
        return None;
    }
    let (initial, remainder) = rest.split_at_checked(1)?;
    Some(initial.to_uppercase() + remainder)
}

fn is_advice(sentence: &str) -> bool {
    let is_instruction = |clause: &str| INSTRUCTIONS.contains(&first_word(clause).to_lowercase().as_str());
    if CONDITIONS.contains(&first_word(sentence)) {
        return sentence.split(", ").skip(1).any(is_instruction);
    }
    // A sentence that begins with a lower-case letter begins with the name of a host or a workload.
    sentence.starts_with("No action is needed")
        || (sentence.starts_with(char::is_uppercase) && is_instruction(sentence))
}

fn first_word(text: &str) -> &str {
    text.split([' ', ':']).next().unwrap_or(text)
}

/// Returns the advice for an alarm whose message has none.
pub(super) fn for_alarm(code: AlarmCode) -> Option<&'static str> {
    const BROKER_ADVICE: &str = "Check the broker, its address, its password and its certificate";
    const NETWORK_ADVICE: &str = "Check the host's network interface, cable and switch port";
    const ADVICE: [(AlarmCode, &str); 10] = [
        (AlarmCode::AddressUnreachable, NETWORK_ADVICE),
        (AlarmCode::ConfirmationWaits, "No action is needed yet"),
        (AlarmCode::LinkClosed, "Check the network interface, and the host's `links` in cluster.toml"),
        (AlarmCode::NetworkLost, NETWORK_ADVICE),
        (AlarmCode::NotAdmitted, "Start the missing hosts, or repair the network to them"),
        (AlarmCode::PrivilegeMissing, "Start the agent with Palisade's own palisade.service"),
        (AlarmCode::RecordingFailed, "Free some space in /var/lib/palisade"),
        (AlarmCode::ReplicaBehind, "Run `palisade replica list` to see whether the replica is catching up"),
        (AlarmCode::WitnessBrokerFailed, BROKER_ADVICE),
        (AlarmCode::WitnessSlow, "Use a broker with a faster connection, or increase `lease` in [timing]"),
    ];
    ADVICE.iter().find(|(alarm, _)| *alarm == code).map(|(_, advice)| *advice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_begins_at_the_first_instruction() {
        for (message, cause, advice) in [
            (
                "a is hot. It still runs. Check its fans. Then wait",
                "a is hot. It still runs",
                "Check its fans. Then wait",
            ),
            ("a is off. To power it on, run `x`", "a is off", "To power it on, run `x`"),
            ("a differs: run `palisade push`", "a differs", "Run `palisade push`"),
            (
                "db failed. If it can, a tries again. Fix the cause",
                "db failed. If it can, a tries again",
                "Fix the cause",
            ),
            ("a cannot be fenced. Wait: it is being reset", "a cannot be fenced", "Wait: it is being reset"),
            ("fencing is paused. No action is needed", "fencing is paused", "No action is needed"),
        ] {
            assert_eq!(split(message), (cause, Some(advice.to_owned())));
        }
    }

    #[test]
    fn errors_names_and_brackets_are_not_advice() {
        for message in [
            "db failed: start request repeated too quickly",
            "a is off. backup is still running",
            "a is off. copy is still running",
            "db cannot start (a is full. Free some space; b is off)",
            "the script `echo a. Run b` failed",
            "Gerät: übervoll. Über",
        ] {
            assert_eq!(split(message), (message, None));
        }
    }
}
