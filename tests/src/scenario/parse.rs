//! Reading the language of `steps`: words of a line to a [`ScenarioStep`], or the line and what is wrong with it.

use std::time::Duration;

use super::step::{
    AgentAction, BmcAction, Condition, DiskAction, ExpectedAlarm, ExpectedPlacement, ExpectedReplica,
    ExpectedReplicaState, ExpectedState, ScenarioAction, ScenarioStep, ServiceAction, ServiceKind, StepKind,
};
use crate::lab::error::{Context, LabError, Result};

/// Reads a whole `steps` file.
///
/// # Errors
/// Names the first line that is not in the language.
pub fn parse(text: &str) -> Result<Vec<ScenarioStep>> {
    let mut steps = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let words = words(line);
        if words.is_empty() {
            continue;
        }
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let line_number = number + 1;
        let kind = kind(&words).context(format!("steps, line {line_number}: {}", line.trim()))?;
        steps.push(ScenarioStep { line: line_number, text: line.trim().into(), kind });
    }
    Ok(steps)
}

/// Words of a line; "quoted words" are one, `#` begins a comment.
fn words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let (mut quoted, mut open) = (false, false);
    for letter in line.chars() {
        match letter {
            '"' => {
                open |= !quoted;
                quoted = !quoted;
            }
            '#' if !quoted => break,
            letter if letter.is_whitespace() && !quoted => {
                if open || !word.is_empty() {
                    words.push(std::mem::take(&mut word));
                }
                open = false;
            }
            letter => word.push(letter),
        }
    }
    if open || !word.is_empty() {
        words.push(word);
    }
    words
}

fn kind(words: &[&str]) -> Result<StepKind> {
    match words {
        ["wait", said @ .., "within", time] => Ok(StepKind::WaitFor(condition(said)?, parse_duration(time)?)),
        ["always", said @ .., "for", time] => {
            Ok(StepKind::ExpectThroughout(condition(said)?, parse_duration(time)?))
        }
        ["expect", said @ ..] => Ok(StepKind::Expect(condition(said)?)),
        _ => Ok(StepKind::Do(action(words)?)),
    }
}

fn action(words: &[&str]) -> Result<ScenarioAction> {
    let name = |word: &&str| (*word).to_owned();
    Ok(match words {
        ["kill", hosts @ ..] if !hosts.is_empty() => ScenarioAction::Kill(names(hosts)),
        ["power-off", hosts @ ..] if !hosts.is_empty() => ScenarioAction::PowerOff(names(hosts)),
        ["boot", hosts @ ..] if !hosts.is_empty() => ScenarioAction::Boot(names(hosts)),
        ["freeze", host] => ScenarioAction::Freeze(name(host)),
        ["thaw", host] => ScenarioAction::Thaw(name(host)),
        ["flush", host] => ScenarioAction::FlushFirewall(name(host)),
        ["cut", one, "from", others @ ..] if !others.is_empty() => {
            ScenarioAction::Cut(name(one), names(others))
        }
        ["cut", one, "to", other] => ScenarioAction::CutOneWay(name(one), name(other)),
        ["lose", share, "from", one, "to", other] => {
            ScenarioAction::LosePackets(percent(share)?, name(one), name(other))
        }
        ["unplug", hosts @ ..] if !hosts.is_empty() => ScenarioAction::Unplug(names(hosts)),
        ["heal"] => ScenarioAction::Heal(None),
        ["heal", end] => ScenarioAction::Heal(Some(name(end))),
        ["bmc", host, knob @ ..] => ScenarioAction::Bmc(name(host), bmc_knob(knob)?),
        ["agent", host, act] => ScenarioAction::Agent(name(host), agent_act(act)?),
        ["witness", act] => ScenarioAction::Service(ServiceKind::Witness, service_act(act)?),
        ["broker", act] => ScenarioAction::Service(ServiceKind::Broker, service_act(act)?),
        ["reload"] => ScenarioAction::LoadFullConfig,
        ["swap-machine", host] => ScenarioAction::SwapMachine(name(host)),
        ["disk", host, act] => ScenarioAction::Disk(name(host), disk_act(act)?),
        ["lay", file, "on", host, "mode", mode] => {
            let (_, last) = file.rsplit_once('/').unwrap_or(("", file));
            ScenarioAction::InstallFile {
                file: name(file),
                host: name(host),
                name: last.into(),
                mode: octal(mode)?,
            }
        }
        ["lay", file, "on", host, "as", place, "mode", mode] => ScenarioAction::InstallFile {
            file: name(file),
            host: name(host),
            name: name(place),
            mode: octal(mode)?,
        },
        ["intruder", "listens", "for", time] => ScenarioAction::CapturePackets(parse_duration(time)?),
        ["intruder", "replays"] => ScenarioAction::ReplayPackets,
        ["intruder", "babbles"] => ScenarioAction::SendCorruptedPackets,
        ["watch", "secrets"] => ScenarioAction::WatchSecrets,
        ["measure", "for", time] => ScenarioAction::MeasureResources(parse_duration(time)?),
        ["on", host, "run", command] => ScenarioAction::RunShell(name(host), name(command)),
        ["follow", page, heading] => {
            ScenarioAction::FollowHowTo { page: name(page), heading: name(heading), host: None }
        }
        ["follow", page, heading, "on", host] => {
            ScenarioAction::FollowHowTo { page: name(page), heading: name(heading), host: Some(name(host)) }
        }
        ["pass", time] => ScenarioAction::Sleep(parse_duration(time)?),
        ["mark"] => ScenarioAction::SetMark,
        _ => return Err(LabError::new("not a step")),
    })
}

fn bmc_knob(words: &[&str]) -> Result<BmcAction> {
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

fn agent_act(word: &str) -> Result<AgentAction> {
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

fn disk_act(word: &str) -> Result<DiskAction> {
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

fn service_act(word: &str) -> Result<ServiceAction> {
    Ok(match word {
        "stop" => ServiceAction::Stop,
        "start" => ServiceAction::Start,
        "restart" => ServiceAction::Restart,
        _ => return Err(LabError::new("stop, start or restart")),
    })
}

fn condition(words: &[&str]) -> Result<Condition> {
    let name = |word: &&str| (*word).to_owned();
    Ok(match words {
        ["quorate", hosts @ ..] if !hosts.is_empty() => Condition::Quorate(names(hosts)),
        ["not", "quorate", hosts @ ..] if !hosts.is_empty() => Condition::NotQuorate(names(hosts)),
        ["one", "of", hosts @ .., "quorate"] => Condition::OneQuorate(names(hosts)),
        ["at", "most", "one", "of", hosts @ .., "quorate"] => Condition::AtMostOneQuorate(names(hosts)),
        ["armed", hosts @ ..] if !hosts.is_empty() => Condition::Armed(names(hosts)),
        ["view", hosts @ .., "on", host] => Condition::HasView(names(hosts), name(host)),
        [workload, "runs", "on", "one", "of", hosts @ ..] => Condition::RunsOn(name(workload), names(hosts)),
        [workload, "runs", "on", host] => Condition::RunsOn(name(workload), vec![name(host)]),
        [workload, "runs", "nowhere"] => Condition::RunsNowhere(name(workload)),
        [workload, "untouched"] => Condition::WorkloadUndisturbed(name(workload)),
        ["one", "of", hosts @ .., "fenced"] => Condition::OneFenced(names(hosts)),
        [hosts @ .., "not", "fenced"] if !hosts.is_empty() => Condition::NotFenced(names(hosts)),
        [one, "reaches", other] => Condition::Reaches(name(one), name(other), true),
        [one, "cannot", "reach", other] => Condition::Reaches(name(one), name(other), false),
        ["port", port, "open"] => Condition::SwitchPortOpen(name(port), true),
        ["port", port, "closed"] => Condition::SwitchPortOpen(name(port), false),
        [host, "fenced"] => Condition::Fenced(name(host)),
        [host, "dead", "by", proof] => Condition::ProvenDead(name(host), name(proof)),
        [host, "not", "dead"] => Condition::NotProvenDead(name(host)),
        ["secrets", "hidden"] => Condition::SecretsHidden,
        ["secrets", "shown", "by", program, "alone"] => Condition::SecretsLeakedOnlyBy(name(program)),
        ["one", "of", hosts @ .., "says", kind, "with", text] => {
            Condition::JournalContains(names(hosts), name(kind), name(text))
        }
        [host, "says", kind] => Condition::JournalContains(vec![name(host)], name(kind), String::new()),
        [host, "says", kind, "with", text] => {
            Condition::JournalContains(vec![name(host)], name(kind), name(text))
        }
        [host, "finds", probe, verdict @ ("healthy" | "degraded" | "failed" | "unknown")] => {
            Condition::ProbeIs(name(host), name(probe), name(verdict))
        }
        [host, "reboots", "itself"] => Condition::Reboots(name(host)),
        [host, "never", "reboots", "itself"] => Condition::NeverReboots(name(host)),
        ["console", "of", host, "shows", said] => Condition::ConsoleShows(name(host), name(said)),
        [host, "never", "says", kind] => Condition::JournalLacks(name(host), name(kind)),
        ["central", "has", "all", "of", hosts @ ..] if !hosts.is_empty() => {
            Condition::MonitoringHasAllRecords(names(hosts))
        }
        [host, "counts", reason, "packets"] => Condition::CountsDroppedPackets(name(host), name(reason)),
        ["why", victim, "on", host, "contains", said] => {
            Condition::WhyOutputContains(name(victim), name(host), name(said))
        }
        ["why", "the", "loser", "of", hosts @ .., "begins", said] if !hosts.is_empty() => {
            Condition::WhyOutputForLoser(names(hosts), name(said))
        }
        ["why", victim, "on", host, "begins", said] => {
            Condition::WhyOutputBegins(name(victim), name(host), name(said))
        }
        ["palisade", arguments @ .., "on", host, "exits", code, "with", said] => Condition::CliResult(
            name(host),
            names(arguments),
            code.parse().context("an exit code")?,
            name(said),
        ),
        ["on", hosts @ ..] if !hosts.is_empty() => Condition::PoweredOn(names(hosts)),
        ["off", hosts @ ..] if !hosts.is_empty() => Condition::PoweredOff(names(hosts)),
        [host, "succeeds", command] => Condition::CommandSucceeds(name(host), name(command)),
        [host, "raises", rest @ ..] => Condition::RaisesAlarm(name(host), alarm(rest)?),
        [host, "clears", rest @ ..] => Condition::ClearsAlarm(name(host), alarm(rest)?),
        [host, "has", "alarm", rest @ ..] => {
            Condition::ReportsState(name(host), ExpectedState::Alarm(alarm(rest)?))
        }
        [host, "has", "no", "alarm", rest @ ..] => {
            Condition::ReportsState(name(host), ExpectedState::NoAlarm(alarm(rest)?))
        }
        ["workload", workload, "locally", state, "on", host] => {
            Condition::ReportsState(name(host), ExpectedState::LocalWorkload(name(workload), name(state)))
        }
        [rest @ .., "as", "seen", "by", observer] => Condition::ReportsState(name(observer), state(rest)?),
        _ => {
            let state = state(words)?;
            let mut after_on = words.iter().skip_while(|word| **word != "on").skip(1);
            let host = after_on.next().ok_or_else(|| LabError::new("name a host: as seen by HOST"))?;
            Condition::ReportsState(name(host), state)
        }
    })
}

fn state(words: &[&str]) -> Result<ExpectedState> {
    let name = |word: &&str| (*word).to_owned();
    Ok(match words {
        ["workload", workload, state, rest @ ..] => {
            ExpectedState::Workload(placement(workload, state, rest)?)
        }
        ["guest", guest, state, rest @ ..] => ExpectedState::Guest(placement(guest, state, rest)?),
        ["host", host, state] => ExpectedState::Host(name(host), name(state)),
        [workload, role @ ("primary" | "standby"), rest @ ..] => {
            ExpectedState::Replica(replica(workload, role, rest)?)
        }
        _ => return Err(LabError::new("not a condition")),
    })
}

fn replica(workload: &str, role: &str, words: &[&str]) -> Result<ExpectedReplica> {
    let (state, place) = match words {
        ["in", "sync", place @ ..] => (ExpectedReplicaState::InSync, place),
        ["blocked", place @ ..] => (ExpectedReplicaState::CannotTakeOver, place),
        ["promoted", place @ ..] => (ExpectedReplicaState::Promoted, place),
        place => (ExpectedReplicaState::Any, place),
    };
    let host = match place {
        ["on", host] => Some((*host).to_owned()),
        ["anywhere"] => None,
        _ => return Err(LabError::new("a replica: [in sync, blocked or promoted] on HOST or anywhere")),
    };
    Ok(ExpectedReplica { workload: workload.to_owned(), host, role: role.to_owned(), state })
}

fn placement(name: &str, state: &str, words: &[&str]) -> Result<ExpectedPlacement> {
    let (host, failover) = match words {
        ["on", host, failover @ ..] => (Some((*host).to_owned()), failover),
        failover => (None, failover),
    };
    let failover_targets = match failover {
        [] => None,
        ["without", "failover"] => Some(Vec::new()),
        ["with", "failover", "to", hosts @ ..] if !hosts.is_empty() => Some(names(hosts)),
        _ => {
            return Err(LabError::new(
                "after the state: [on HOST] [with failover to HOSTS, or without failover]",
            ));
        }
    };
    Ok(ExpectedPlacement { name: name.to_owned(), state: state.to_owned(), host, failover_targets })
}

fn alarm(words: &[&str]) -> Result<ExpectedAlarm> {
    let (words, text) = match words {
        [words @ .., "with", text] => (words, *text),
        words => (words, ""),
    };
    let (code, about) = match words {
        [code] => (code, Vec::new()),
        [code, "about", about @ ..] if !about.is_empty() => (code, names(about)),
        _ => return Err(LabError::new("an alarm: CODE [about NAMES] [with TEXT]")),
    };
    Ok(ExpectedAlarm { code: (*code).to_owned(), subjects: about, text: text.to_owned() })
}

fn names(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

fn octal(word: &str) -> Result<u32> {
    u32::from_str_radix(word, 8).context("a mode like 0600")
}

fn percent(word: &str) -> Result<u32> {
    word.trim_end_matches('%').parse().context("a share like 30%")
}

/// `250ms`, `5s`, `2min`.
///
/// # Errors
/// Not a time.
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

    fn one(line: &str) -> StepKind {
        parse(line).unwrap().remove(0).kind
    }

    #[test]
    fn a_line_reads_as_a_person_means_it() {
        assert_eq!(one("kill a b # both"), StepKind::Do(ScenarioAction::Kill(vec!["a".into(), "b".into()])));
        let runs = Condition::RunsOn("db".into(), vec!["b".into()]);
        assert_eq!(one("wait db runs on b within 5s"), StepKind::WaitFor(runs, Duration::from_secs(5)));
        let not_fenced = Condition::NotFenced(vec!["a".into(), "c".into()]);
        assert_eq!(one("expect a c not fenced"), StepKind::Expect(not_fenced));
        let why = Condition::WhyOutputContains("a".into(), "b".into(), "wrong password".into());
        assert_eq!(one("expect why a on b contains \"wrong password\""), StepKind::Expect(why));
        let why = Condition::WhyOutputBegins("a".into(), "b".into(), "a was fenced ... off by bmc-a".into());
        assert_eq!(one("expect why a on b begins \"a was fenced ... off by bmc-a\""), StepKind::Expect(why));
        let why = Condition::WhyOutputForLoser(vec!["a".into(), "b".into()], "...".into());
        assert_eq!(one("expect why the loser of a b begins ..."), StepKind::Expect(why));
        let unreached = Condition::Reaches("a".into(), "b".into(), false);
        assert_eq!(one("expect a cannot reach b"), StepKind::Expect(unreached));
        assert_eq!(
            one("expect port a-1 closed"),
            StepKind::Expect(Condition::SwitchPortOpen("a-1".into(), false))
        );
        let run = ScenarioAction::RunShell("a".into(), "touch /run/x".into());
        assert_eq!(one("on a run \"touch /run/x\""), StepKind::Do(run));
        let finds = Condition::ProbeIs("a".into(), "gateway".into(), "failed".into());
        assert_eq!(one("expect a finds gateway failed"), StepKind::Expect(finds));
        let said = Condition::JournalContains(vec!["b".into()], "alarm".into(), String::new());
        assert_eq!(
            one("always b says alarm for 2min"),
            StepKind::ExpectThroughout(said, Duration::from_secs(120))
        );
    }

    #[test]
    fn a_state_is_asked_on_its_own_host_unless_the_step_names_another() {
        let reports = |host: &str, state| StepKind::Expect(Condition::ReportsState(host.into(), state));
        let replica = ExpectedState::Replica(ExpectedReplica {
            workload: "shop".into(),
            host: Some("b".into()),
            role: "standby".into(),
            state: ExpectedReplicaState::InSync,
        });
        assert_eq!(one("expect shop standby in sync on b"), reports("b", replica.clone()));
        assert_eq!(one("expect shop standby in sync on b as seen by a"), reports("a", replica));
        let guest = ExpectedState::Guest(ExpectedPlacement {
            name: "vm".into(),
            state: "stopped".into(),
            host: None,
            failover_targets: Some(vec!["a".into(), "b".into()]),
        });
        assert_eq!(one("expect guest vm stopped with failover to a b as seen by c"), reports("c", guest));
        let member = ExpectedState::Host("a".into(), "member".into());
        assert_eq!(one("expect host a member as seen by b"), reports("b", member));
        for wrong in
            ["guest vm stopped", "shop standby anywhere", "shop standby near b", "a raises", "a raises x y"]
        {
            assert!(parse(&format!("expect {wrong}")).is_err(), "{wrong}");
        }
    }

    #[test]
    fn an_alarm_is_named_by_its_code_and_a_command_is_one_word() {
        let alarm =
            ExpectedAlarm { code: "link_silent".into(), subjects: vec!["a".into()], text: "link 1".into() };
        let cleared = Condition::ClearsAlarm("b".into(), alarm);
        assert_eq!(one("expect b clears link_silent about a with \"link 1\""), StepKind::Expect(cleared));
        let command = Condition::CommandSucceeds("a".into(), "! grep '#' x".into());
        assert_eq!(
            one("wait a succeeds \"! grep '#' x\" within 5s"),
            StepKind::WaitFor(command, Duration::from_secs(5))
        );
    }

    #[test]
    fn a_line_that_is_not_in_the_language_is_named() {
        let trouble = parse("kill a\n\nwait db hopes within 5s").unwrap_err().to_string();
        assert_eq!(trouble, "steps, line 3: wait db hopes within 5s: not a condition");
        assert!(parse("pass soon").unwrap_err().to_string().contains("a time like"));
    }
}
