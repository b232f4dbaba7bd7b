//! Parses a scenario's `steps` file. Each line is split into words and matched against the forms of
//! [`ScenarioStep`].

use std::time::Duration;

use super::step::{
    AgentAction, BmcAction, Condition, DiskAction, ExpectedAlarm, ExpectedPlacement, ExpectedReplica,
    ExpectedReplicaState, ExpectedState, ScenarioAction, ScenarioStep, ServiceAction, ServiceKind, StepKind,
};
use crate::lab::error::{Context, LabError, Result};

/// Parses the text of a `steps` file.
///
/// # Errors
/// A line is not a valid step. The message quotes the first such line.
pub fn parse(text: &str) -> Result<Vec<ScenarioStep>> {
    let mut steps = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let words = split_words(line);
        if words.is_empty() {
            continue;
        }
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let line_number = index + 1;
        let kind = parse_step_kind(&words).context(format!("steps, line {line_number}: {}", line.trim()))?;
        steps.push(ScenarioStep { line: line_number, text: line.trim().into(), kind });
    }
    Ok(steps)
}

/// Splits a line into words. Text in double quotes is one word, even if it is empty, and `#` starts a
/// comment.
fn split_words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let (mut is_in_quotes, mut has_quotes) = (false, false);
    for character in line.chars() {
        match character {
            '"' => {
                has_quotes |= !is_in_quotes;
                is_in_quotes = !is_in_quotes;
            }
            '#' if !is_in_quotes => break,
            character if character.is_whitespace() && !is_in_quotes => {
                if has_quotes || !word.is_empty() {
                    words.push(std::mem::take(&mut word));
                }
                has_quotes = false;
            }
            character => word.push(character),
        }
    }
    if has_quotes || !word.is_empty() {
        words.push(word);
    }
    words
}

fn parse_step_kind(words: &[&str]) -> Result<StepKind> {
    match words {
        ["wait", condition_words @ .., "within", time] => {
            Ok(StepKind::WaitFor(parse_condition(condition_words)?, parse_duration(time)?))
        }
        ["always", condition_words @ .., "for", time] => {
            Ok(StepKind::ExpectThroughout(parse_condition(condition_words)?, parse_duration(time)?))
        }
        ["expect", condition_words @ ..] => Ok(StepKind::Expect(parse_condition(condition_words)?)),
        _ => Ok(StepKind::Do(parse_action(words)?)),
    }
}

fn parse_action(words: &[&str]) -> Result<ScenarioAction> {
    let owned = |word: &&str| (*word).to_owned();
    Ok(match words {
        ["kill", hosts @ ..] if !hosts.is_empty() => ScenarioAction::Kill(to_strings(hosts)),
        ["power-off", hosts @ ..] if !hosts.is_empty() => ScenarioAction::PowerOff(to_strings(hosts)),
        ["boot", hosts @ ..] if !hosts.is_empty() => ScenarioAction::Boot(to_strings(hosts)),
        ["freeze", host] => ScenarioAction::Freeze(owned(host)),
        ["thaw", host] => ScenarioAction::Thaw(owned(host)),
        ["flush", host] => ScenarioAction::FlushFirewall(owned(host)),
        ["cut", endpoint, "from", others @ ..] if !others.is_empty() => {
            ScenarioAction::Cut(owned(endpoint), to_strings(others))
        }
        ["cut", endpoint, "to", other] => ScenarioAction::CutOneWay(owned(endpoint), owned(other)),
        ["lose", percentage, "from", endpoint, "to", other] => {
            ScenarioAction::LosePackets(parse_percent(percentage)?, owned(endpoint), owned(other))
        }
        ["unplug", hosts @ ..] if !hosts.is_empty() => ScenarioAction::Unplug(to_strings(hosts)),
        ["heal"] => ScenarioAction::Heal(None),
        ["heal", endpoint] => ScenarioAction::Heal(Some(owned(endpoint))),
        ["bmc", host, action_words @ ..] => ScenarioAction::Bmc(owned(host), parse_bmc_action(action_words)?),
        ["agent", host, verb] => ScenarioAction::Agent(owned(host), parse_agent_action(verb)?),
        ["witness", verb] => ScenarioAction::Service(ServiceKind::Witness, parse_service_action(verb)?),
        ["broker", verb] => ScenarioAction::Service(ServiceKind::Broker, parse_service_action(verb)?),
        ["reload"] => ScenarioAction::LoadFullConfig,
        ["swap-machine", host] => ScenarioAction::SwapMachine(owned(host)),
        ["disk", host, verb] => ScenarioAction::Disk(owned(host), parse_disk_action(verb)?),
        ["lay", file, "on", host, "mode", mode] => {
            let (_, file_name) = file.rsplit_once('/').unwrap_or(("", file));
            ScenarioAction::InstallFile {
                file: owned(file),
                host: owned(host),
                name: file_name.into(),
                mode: parse_mode(mode)?,
            }
        }
        ["lay", file, "on", host, "as", target_name, "mode", mode] => ScenarioAction::InstallFile {
            file: owned(file),
            host: owned(host),
            name: owned(target_name),
            mode: parse_mode(mode)?,
        },
        ["intruder", "listens", "for", time] => ScenarioAction::CapturePackets(parse_duration(time)?),
        ["intruder", "replays"] => ScenarioAction::ReplayPackets,
        ["intruder", "babbles"] => ScenarioAction::SendCorruptedPackets,
        ["watch", "secrets"] => ScenarioAction::WatchSecrets,
        ["measure", "for", time] => ScenarioAction::MeasureResources(parse_duration(time)?),
        ["on", host, "run", command] => ScenarioAction::RunShell(owned(host), owned(command)),
        ["follow", page, heading] => {
            ScenarioAction::FollowHowTo { page: owned(page), heading: owned(heading), host: None }
        }
        ["follow", page, heading, "on", host] => ScenarioAction::FollowHowTo {
            page: owned(page),
            heading: owned(heading),
            host: Some(owned(host)),
        },
        ["pass", time] => ScenarioAction::Sleep(parse_duration(time)?),
        ["mark"] => ScenarioAction::SetMark,
        _ => return Err(LabError::new("not a step")),
    })
}

fn parse_bmc_action(words: &[&str]) -> Result<BmcAction> {
    Ok(match words {
        ["delay", time] => BmcAction::Delay(parse_duration(time)?),
        ["switches", "after", time] => BmcAction::SwitchesAfter(parse_duration(time)?),
        ["reads", "off", "once"] => BmcAction::ReadsOff(1),
        ["reads", "off"] => BmcAction::ReadsOff(u32::MAX),
        ["senses", sensor, bits] => {
            let bits = u16::from_str_radix(bits.trim_start_matches("0x"), 16);
            BmcAction::SetSensor(
                (*sensor).to_owned(),
                bits.map_err(|_| LabError::new("bmc: write the states as 0x42"))?,
            )
        }
        ["lies"] => BmcAction::AckWithoutActing,
        ["fails"] => BmcAction::Fail,
        ["honest"] => BmcAction::BehaveNormally,
        ["unplug"] => BmcAction::Unplug,
        ["plug-in"] => BmcAction::PlugIn,
        ["unreachable"] => BmcAction::Unreachable,
        ["new-password"] => BmcAction::RotatePassword,
        _ => {
            return Err(LabError::new(
                "bmc: delay TIME, switches after TIME, reads off, reads off once, senses SENSOR BITS, lies, fails, honest, unplug, plug-in, unreachable or new-password",
            ));
        }
    })
}

fn parse_agent_action(word: &str) -> Result<AgentAction> {
    Ok(match word {
        "restart" => AgentAction::Restart,
        "crash" => AgentAction::Crash,
        "hang" => AgentAction::Hang,
        "upgrade" => AgentAction::Upgrade,
        "stop" => AgentAction::Stop,
        "start" => AgentAction::Start,
        "reload" => AgentAction::Reload,
        _ => return Err(LabError::new("agent: restart, crash, hang, upgrade, stop, start or reload")),
    })
}

fn parse_disk_action(word: &str) -> Result<DiskAction> {
    Ok(match word {
        "fills" => DiskAction::Fill,
        "is-freed" => DiskAction::Free,
        "hangs" => DiskAction::Hang,
        "goes-on" => DiskAction::Resume,
        "fails" => DiskAction::Fail,
        "is-replaced" => DiskAction::Replace,
        _ => return Err(LabError::new("disk: fills, is-freed, hangs, goes-on, fails or is-replaced")),
    })
}

fn parse_service_action(word: &str) -> Result<ServiceAction> {
    Ok(match word {
        "stop" => ServiceAction::Stop,
        "start" => ServiceAction::Start,
        "restart" => ServiceAction::Restart,
        _ => return Err(LabError::new("stop, start or restart")),
    })
}

fn parse_condition(words: &[&str]) -> Result<Condition> {
    let owned = |word: &&str| (*word).to_owned();
    Ok(match words {
        ["quorate", hosts @ ..] if !hosts.is_empty() => Condition::Quorate(to_strings(hosts)),
        ["not", "quorate", hosts @ ..] if !hosts.is_empty() => Condition::NotQuorate(to_strings(hosts)),
        ["one", "of", hosts @ .., "quorate"] => Condition::OneQuorate(to_strings(hosts)),
        ["at", "most", "one", "of", hosts @ .., "quorate"] => Condition::AtMostOneQuorate(to_strings(hosts)),
        ["armed", hosts @ ..] if !hosts.is_empty() => Condition::Armed(to_strings(hosts)),
        ["view", hosts @ .., "on", host] => Condition::HasView(to_strings(hosts), owned(host)),
        [workload, "runs", "on", "one", "of", hosts @ ..] => {
            Condition::RunsOn(owned(workload), to_strings(hosts))
        }
        [workload, "runs", "on", host] => Condition::RunsOn(owned(workload), vec![owned(host)]),
        [workload, "runs", "nowhere"] => Condition::RunsNowhere(owned(workload)),
        [workload, "untouched"] => Condition::WorkloadUndisturbed(owned(workload)),
        ["one", "of", hosts @ .., "fenced"] => Condition::OneFenced(to_strings(hosts)),
        [hosts @ .., "not", "fenced"] if !hosts.is_empty() => Condition::NotFenced(to_strings(hosts)),
        [source, "reaches", other] => Condition::Reaches(owned(source), owned(other), true),
        [source, "cannot", "reach", other] => Condition::Reaches(owned(source), owned(other), false),
        ["port", port, "open"] => Condition::SwitchPortOpen(owned(port), true),
        ["port", port, "closed"] => Condition::SwitchPortOpen(owned(port), false),
        [host, "fenced"] => Condition::Fenced(owned(host)),
        [host, "dead", "by", proof] => Condition::ProvenDead(owned(host), owned(proof)),
        [host, "not", "dead"] => Condition::NotProvenDead(owned(host)),
        ["secrets", "hidden"] => Condition::SecretsHidden,
        ["secrets", "shown", "by", program, "alone"] => Condition::SecretsLeakedOnlyBy(owned(program)),
        ["one", "of", hosts @ .., "says", kind, "with", text] => {
            Condition::JournalContains(to_strings(hosts), owned(kind), owned(text))
        }
        [host, "says", kind] => Condition::JournalContains(vec![owned(host)], owned(kind), String::new()),
        [host, "says", kind, "with", text] => {
            Condition::JournalContains(vec![owned(host)], owned(kind), owned(text))
        }
        [host, "finds", probe, verdict @ ("healthy" | "degraded" | "failed" | "unknown")] => {
            Condition::ProbeIs(owned(host), owned(probe), owned(verdict))
        }
        [host, "reboots", "itself"] => Condition::Reboots(owned(host)),
        [host, "never", "reboots", "itself"] => Condition::NeverReboots(owned(host)),
        ["console", "of", host, "shows", expected_text] => {
            Condition::ConsoleShows(owned(host), owned(expected_text))
        }
        [host, "never", "says", kind] => Condition::JournalLacks(owned(host), owned(kind)),
        ["central", "has", "all", "of", hosts @ ..] if !hosts.is_empty() => {
            Condition::MonitoringHasAllRecords(to_strings(hosts))
        }
        [host, "counts", reason, "packets"] => Condition::CountsDroppedPackets(owned(host), owned(reason)),
        ["why", victim, "on", host, "contains", expected_text] => {
            Condition::WhyOutputContains(owned(victim), owned(host), owned(expected_text))
        }
        ["why", "the", "loser", "of", hosts @ .., "begins", expected_text] if !hosts.is_empty() => {
            Condition::WhyOutputForLoser(to_strings(hosts), owned(expected_text))
        }
        ["why", victim, "on", host, "begins", expected_text] => {
            Condition::WhyOutputBegins(owned(victim), owned(host), owned(expected_text))
        }
        ["palisade", arguments @ .., "on", host, "exits", code, "with", expected_text] => {
            Condition::CliResult(
                owned(host),
                to_strings(arguments),
                code.parse().context("an exit code")?,
                owned(expected_text),
            )
        }
        ["on", hosts @ ..] if !hosts.is_empty() => Condition::PoweredOn(to_strings(hosts)),
        ["off", hosts @ ..] if !hosts.is_empty() => Condition::PoweredOff(to_strings(hosts)),
        [host, "succeeds", command] => Condition::CommandSucceeds(owned(host), owned(command)),
        [host, "raises", rest @ ..] => Condition::RaisesAlarm(owned(host), parse_alarm(rest)?),
        [host, "clears", rest @ ..] => Condition::ClearsAlarm(owned(host), parse_alarm(rest)?),
        [host, "has", "alarm", rest @ ..] => {
            Condition::ReportsState(owned(host), ExpectedState::Alarm(parse_alarm(rest)?))
        }
        [host, "has", "no", "alarm", rest @ ..] => {
            Condition::ReportsState(owned(host), ExpectedState::NoAlarm(parse_alarm(rest)?))
        }
        ["workload", workload, "locally", state, "on", host] => {
            Condition::ReportsState(owned(host), ExpectedState::LocalWorkload(owned(workload), owned(state)))
        }
        [rest @ .., "as", "seen", "by", observer] => {
            Condition::ReportsState(owned(observer), parse_state(rest)?)
        }
        _ => {
            let state = parse_state(words)?;
            let mut after_on = words.iter().skip_while(|word| **word != "on").skip(1);
            let host = after_on.next().ok_or_else(|| LabError::new("name a host: as seen by HOST"))?;
            Condition::ReportsState(owned(host), state)
        }
    })
}

fn parse_state(words: &[&str]) -> Result<ExpectedState> {
    let owned = |word: &&str| (*word).to_owned();
    Ok(match words {
        ["workload", workload, state, rest @ ..] => {
            ExpectedState::Workload(parse_placement(workload, state, rest)?)
        }
        ["guest", guest, state, rest @ ..] => ExpectedState::Guest(parse_placement(guest, state, rest)?),
        ["host", host, state] => ExpectedState::Host(owned(host), owned(state)),
        [workload, role @ ("primary" | "standby"), rest @ ..] => {
            ExpectedState::Replica(parse_replica(workload, role, rest)?)
        }
        _ => return Err(LabError::new("not a condition")),
    })
}

fn parse_replica(workload: &str, role: &str, words: &[&str]) -> Result<ExpectedReplica> {
    let (state, location) = match words {
        ["in", "sync", location @ ..] => (ExpectedReplicaState::InSync, location),
        ["blocked", location @ ..] => (ExpectedReplicaState::CannotTakeOver, location),
        ["promoted", location @ ..] => (ExpectedReplicaState::Promoted, location),
        location => (ExpectedReplicaState::Any, location),
    };
    let host = match location {
        ["on", host] => Some((*host).to_owned()),
        ["anywhere"] => None,
        _ => return Err(LabError::new("a replica: [in sync, blocked or promoted] on HOST or anywhere")),
    };
    Ok(ExpectedReplica { workload: workload.to_owned(), host, role: role.to_owned(), state })
}

fn parse_placement(name: &str, state: &str, words: &[&str]) -> Result<ExpectedPlacement> {
    let (host, failover) = match words {
        ["on", host, failover @ ..] => (Some((*host).to_owned()), failover),
        failover => (None, failover),
    };
    let failover_targets = match failover {
        [] => None,
        ["without", "failover"] => Some(Vec::new()),
        ["with", "failover", "to", hosts @ ..] if !hosts.is_empty() => Some(to_strings(hosts)),
        _ => {
            return Err(LabError::new(
                "after the state: [on HOST] [with failover to HOSTS, or without failover]",
            ));
        }
    };
    Ok(ExpectedPlacement { name: name.to_owned(), state: state.to_owned(), host, failover_targets })
}

fn parse_alarm(words: &[&str]) -> Result<ExpectedAlarm> {
    let (words, text) = match words {
        [words @ .., "with", text] => (words, *text),
        words => (words, ""),
    };
    let (code, about) = match words {
        [code] => (code, Vec::new()),
        [code, "about", about @ ..] if !about.is_empty() => (code, to_strings(about)),
        _ => return Err(LabError::new("an alarm: CODE [about NAMES] [with TEXT]")),
    };
    Ok(ExpectedAlarm { code: (*code).to_owned(), subjects: about, text: text.to_owned() })
}

fn to_strings(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

fn parse_mode(word: &str) -> Result<u32> {
    u32::from_str_radix(word, 8).context("a mode like 0600")
}

fn parse_percent(word: &str) -> Result<u32> {
    word.trim_end_matches('%').parse().context("a share like 30%")
}

/// Parses a duration such as `250ms`, `5s` or `2min`.
///
/// # Errors
/// The text is not a whole number followed by one of these units.
pub fn parse_duration(word: &str) -> Result<Duration> {
    let digits = word.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let count: u64 = digits.parse().context(format!("{word}: a time like 250ms, 5s or 2min"))?;
    match word.get(digits.len()..) {
        Some("ms") => Ok(Duration::from_millis(count)),
        Some("s") => Ok(Duration::from_secs(count)),
        Some("min") => Ok(Duration::from_secs(count * 60)),
        _ => Err(LabError::new(format!("{word}: a time like 250ms, 5s or 2min"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_line(line: &str) -> StepKind {
        parse(line).unwrap().remove(0).kind
    }

    #[test]
    fn actions_and_conditions_are_parsed() {
        assert_eq!(
            parse_line("kill a b # both"),
            StepKind::Do(ScenarioAction::Kill(vec!["a".into(), "b".into()]))
        );
        let runs = Condition::RunsOn("db".into(), vec!["b".into()]);
        assert_eq!(
            parse_line("wait db runs on b within 5s"),
            StepKind::WaitFor(runs, Duration::from_secs(5))
        );
        let not_fenced = Condition::NotFenced(vec!["a".into(), "c".into()]);
        assert_eq!(parse_line("expect a c not fenced"), StepKind::Expect(not_fenced));
        let why = Condition::WhyOutputContains("a".into(), "b".into(), "wrong password".into());
        assert_eq!(parse_line("expect why a on b contains \"wrong password\""), StepKind::Expect(why));
        let why = Condition::WhyOutputBegins("a".into(), "b".into(), "a was fenced ... off by bmc-a".into());
        assert_eq!(
            parse_line("expect why a on b begins \"a was fenced ... off by bmc-a\""),
            StepKind::Expect(why)
        );
        let why = Condition::WhyOutputForLoser(vec!["a".into(), "b".into()], "...".into());
        assert_eq!(parse_line("expect why the loser of a b begins ..."), StepKind::Expect(why));
        let unreached = Condition::Reaches("a".into(), "b".into(), false);
        assert_eq!(parse_line("expect a cannot reach b"), StepKind::Expect(unreached));
        assert_eq!(
            parse_line("expect port a-1 closed"),
            StepKind::Expect(Condition::SwitchPortOpen("a-1".into(), false))
        );
        let run = ScenarioAction::RunShell("a".into(), "touch /run/x".into());
        assert_eq!(parse_line("on a run \"touch /run/x\""), StepKind::Do(run));
        let finds = Condition::ProbeIs("a".into(), "gateway".into(), "failed".into());
        assert_eq!(parse_line("expect a finds gateway failed"), StepKind::Expect(finds));
        let journal_contains = Condition::JournalContains(vec!["b".into()], "alarm".into(), String::new());
        assert_eq!(
            parse_line("always b says alarm for 2min"),
            StepKind::ExpectThroughout(journal_contains, Duration::from_secs(120))
        );
    }

    #[test]
    fn the_observer_defaults_to_the_host_in_the_condition() {
        let reports = |host: &str, state| StepKind::Expect(Condition::ReportsState(host.into(), state));
        let replica = ExpectedState::Replica(ExpectedReplica {
            workload: "shop".into(),
            host: Some("b".into()),
            role: "standby".into(),
            state: ExpectedReplicaState::InSync,
        });
        assert_eq!(parse_line("expect shop standby in sync on b"), reports("b", replica.clone()));
        assert_eq!(parse_line("expect shop standby in sync on b as seen by a"), reports("a", replica));
        let guest = ExpectedState::Guest(ExpectedPlacement {
            name: "vm".into(),
            state: "stopped".into(),
            host: None,
            failover_targets: Some(vec!["a".into(), "b".into()]),
        });
        assert_eq!(
            parse_line("expect guest vm stopped with failover to a b as seen by c"),
            reports("c", guest)
        );
        let member = ExpectedState::Host("a".into(), "member".into());
        assert_eq!(parse_line("expect host a member as seen by b"), reports("b", member));
        for invalid in
            ["guest vm stopped", "shop standby anywhere", "shop standby near b", "a raises", "a raises x y"]
        {
            assert!(parse(&format!("expect {invalid}")).is_err(), "{invalid}");
        }
    }

    #[test]
    fn alarms_and_quoted_commands_are_parsed() {
        let alarm =
            ExpectedAlarm { code: "link_silent".into(), subjects: vec!["a".into()], text: "link 1".into() };
        let cleared = Condition::ClearsAlarm("b".into(), alarm);
        assert_eq!(
            parse_line("expect b clears link_silent about a with \"link 1\""),
            StepKind::Expect(cleared)
        );
        let command = Condition::CommandSucceeds("a".into(), "! grep '#' x".into());
        assert_eq!(
            parse_line("wait a succeeds \"! grep '#' x\" within 5s"),
            StepKind::WaitFor(command, Duration::from_secs(5))
        );
    }

    #[test]
    fn an_error_quotes_the_invalid_line() {
        let error = parse("kill a\n\nwait db hopes within 5s").unwrap_err().to_string();
        assert_eq!(error, "steps, line 3: wait db hopes within 5s: not a condition");
        assert!(parse("pass soon").unwrap_err().to_string().contains("a time like"));
    }
}
