//! Reading the language of `steps`: words of a line to a [`Step`], or the line and what is wrong with it.

use std::time::Duration;

use super::step::{
    Action, AgentAct, Alarm, BmcKnob, Condition, DiskAct, Kind, Placement, Replica, ReplicaState, Service,
    ServiceAct, State, Step,
};
use crate::lab::trouble::{Context, Result, Trouble};

/// Reads a whole `steps` file.
///
/// # Errors
/// Names the first line that is not in the language.
pub fn parse(text: &str) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let words = words(line);
        if words.is_empty() {
            continue;
        }
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let line_number = number + 1;
        let kind = kind(&words).during(format!("steps, line {line_number}: {}", line.trim()))?;
        steps.push(Step { line: line_number, text: line.trim().into(), kind });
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

fn kind(words: &[&str]) -> Result<Kind> {
    match words {
        ["wait", said @ .., "within", time] => Ok(Kind::Wait(condition(said)?, duration(time)?)),
        ["always", said @ .., "for", time] => Ok(Kind::Always(condition(said)?, duration(time)?)),
        ["expect", said @ ..] => Ok(Kind::Expect(condition(said)?)),
        _ => Ok(Kind::Do(action(words)?)),
    }
}

fn action(words: &[&str]) -> Result<Action> {
    let name = |word: &&str| (*word).to_owned();
    Ok(match words {
        ["kill", hosts @ ..] if !hosts.is_empty() => Action::Kill(names(hosts)),
        ["power-off", hosts @ ..] if !hosts.is_empty() => Action::PowerOff(names(hosts)),
        ["boot", hosts @ ..] if !hosts.is_empty() => Action::Boot(names(hosts)),
        ["freeze", host] => Action::Freeze(name(host)),
        ["thaw", host] => Action::Thaw(name(host)),
        ["flush", host] => Action::Flush(name(host)),
        ["cut", one, "from", others @ ..] if !others.is_empty() => Action::Cut(name(one), names(others)),
        ["cut", one, "to", other] => Action::CutOneWay(name(one), name(other)),
        ["lose", share, "from", one, "to", other] => Action::Lose(percent(share)?, name(one), name(other)),
        ["unplug", hosts @ ..] if !hosts.is_empty() => Action::Unplug(names(hosts)),
        ["heal"] => Action::Heal(None),
        ["heal", end] => Action::Heal(Some(name(end))),
        ["bmc", host, knob @ ..] => Action::Bmc(name(host), bmc_knob(knob)?),
        ["agent", host, act] => Action::Agent(name(host), agent_act(act)?),
        ["witness", act] => Action::Service(Service::Witness, service_act(act)?),
        ["broker", act] => Action::Service(Service::Broker, service_act(act)?),
        ["reload"] => Action::Reload,
        ["swap-machine", host] => Action::SwapMachine(name(host)),
        ["disk", host, act] => Action::Disk(name(host), disk_act(act)?),
        ["lay", file, "on", host, "mode", mode] => {
            let (_, last) = file.rsplit_once('/').unwrap_or(("", file));
            Action::Lay { file: name(file), host: name(host), name: last.into(), mode: octal(mode)? }
        }
        ["lay", file, "on", host, "as", place, "mode", mode] => {
            Action::Lay { file: name(file), host: name(host), name: name(place), mode: octal(mode)? }
        }
        ["intruder", "listens", "for", time] => Action::Listen(duration(time)?),
        ["intruder", "replays"] => Action::Replay,
        ["intruder", "babbles"] => Action::Babble,
        ["watch", "secrets"] => Action::WatchSecrets,
        ["measure", "for", time] => Action::Measure(duration(time)?),
        ["on", host, "run", command] => Action::Run(name(host), name(command)),
        ["follow", page, heading] => Action::Follow { page: name(page), heading: name(heading), host: None },
        ["follow", page, heading, "on", host] => {
            Action::Follow { page: name(page), heading: name(heading), host: Some(name(host)) }
        }
        ["pass", time] => Action::Pass(duration(time)?),
        ["mark"] => Action::Mark,
        _ => return Err(Trouble::new("not a step")),
    })
}

fn bmc_knob(words: &[&str]) -> Result<BmcKnob> {
    Ok(match words {
        ["delay", time] => BmcKnob::Delay(duration(time)?),
        ["switches", "after", time] => BmcKnob::SwitchesAfter(duration(time)?),
        ["reads", "off", "once"] => BmcKnob::ReadsOff(1),
        ["reads", "off"] => BmcKnob::ReadsOff(u32::MAX),
        ["senses", sensor, bits] => {
            let bits = u16::from_str_radix(bits.trim_start_matches("0x"), 16);
            BmcKnob::Senses(
                (*sensor).to_owned(),
                bits.map_err(|_| Trouble::new("bmc: write the states as 0x42"))?,
            )
        }
        ["lies"] => BmcKnob::Lie,
        ["fails"] => BmcKnob::Fail,
        ["honest"] => BmcKnob::Honest,
        ["unplug"] => BmcKnob::Unplug,
        ["plug-in"] => BmcKnob::PlugIn,
        ["unreachable"] => BmcKnob::Unreachable,
        ["new-password"] => BmcKnob::NewPassword,
        _ => {
            return Err(Trouble::new(
                "bmc: delay TIME, switches after TIME, reads off, reads off once, senses SENSOR BITS, lies, fails, honest, unplug, plug-in, unreachable or new-password",
            ));
        }
    })
}

fn agent_act(word: &str) -> Result<AgentAct> {
    Ok(match word {
        "restart" => AgentAct::Restart,
        "crash" => AgentAct::Crash,
        "hang" => AgentAct::Hang,
        "upgrade" => AgentAct::Upgrade,
        "stop" => AgentAct::Stop,
        "start" => AgentAct::Start,
        "reload" => AgentAct::Reload,
        _ => return Err(Trouble::new("agent: restart, crash, hang, upgrade, stop, start or reload")),
    })
}

fn disk_act(word: &str) -> Result<DiskAct> {
    Ok(match word {
        "fills" => DiskAct::Fill,
        "is-freed" => DiskAct::Free,
        "hangs" => DiskAct::Hang,
        "goes-on" => DiskAct::GoOn,
        "fails" => DiskAct::Fail,
        "is-replaced" => DiskAct::Replace,
        _ => return Err(Trouble::new("disk: fills, is-freed, hangs, goes-on, fails or is-replaced")),
    })
}

fn service_act(word: &str) -> Result<ServiceAct> {
    Ok(match word {
        "stop" => ServiceAct::Stop,
        "start" => ServiceAct::Start,
        "restart" => ServiceAct::Restart,
        _ => return Err(Trouble::new("stop, start or restart")),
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
        ["view", hosts @ .., "on", host] => Condition::View(names(hosts), name(host)),
        [workload, "runs", "on", "one", "of", hosts @ ..] => Condition::RunsOn(name(workload), names(hosts)),
        [workload, "runs", "on", host] => Condition::RunsOn(name(workload), vec![name(host)]),
        [workload, "runs", "nowhere"] => Condition::RunsNowhere(name(workload)),
        [workload, "untouched"] => Condition::Untouched(name(workload)),
        ["one", "of", hosts @ .., "fenced"] => Condition::OneFenced(names(hosts)),
        [hosts @ .., "not", "fenced"] if !hosts.is_empty() => Condition::NotFenced(names(hosts)),
        [one, "reaches", other] => Condition::Reaches(name(one), name(other), true),
        [one, "cannot", "reach", other] => Condition::Reaches(name(one), name(other), false),
        ["port", port, "open"] => Condition::Port(name(port), true),
        ["port", port, "closed"] => Condition::Port(name(port), false),
        [host, "fenced"] => Condition::Fenced(name(host)),
        [host, "dead", "by", proof] => Condition::Dead(name(host), name(proof)),
        [host, "not", "dead"] => Condition::NotDead(name(host)),
        ["secrets", "hidden"] => Condition::SecretsHidden,
        ["secrets", "shown", "by", program, "alone"] => Condition::SecretsShownBy(name(program)),
        [host, "says", kind] => Condition::Says(name(host), name(kind), String::new()),
        [host, "says", kind, "with", said] => Condition::Says(name(host), name(kind), name(said)),
        [host, "finds", probe, verdict @ ("healthy" | "degraded" | "failed" | "unknown")] => {
            Condition::Finds(name(host), name(probe), name(verdict))
        }
        [host, "reboots", "itself"] => Condition::Reboots(name(host)),
        [host, "never", "reboots", "itself"] => Condition::NeverReboots(name(host)),
        ["console", "of", host, "shows", said] => Condition::Shows(name(host), name(said)),
        [host, "never", "says", kind] => Condition::NeverSays(name(host), name(kind)),
        ["central", "has", "all", "of", hosts @ ..] if !hosts.is_empty() => {
            Condition::CentralHasAll(names(hosts))
        }
        [host, "counts", reason, "packets"] => Condition::Counts(name(host), name(reason)),
        ["why", victim, "on", host, "contains", said] => Condition::Why(name(victim), name(host), name(said)),
        ["why", "the", "loser", "of", hosts @ .., "begins", said] if !hosts.is_empty() => {
            Condition::WhyTheLoser(names(hosts), name(said))
        }
        ["why", victim, "on", host, "begins", said] => {
            Condition::WhyBegins(name(victim), name(host), name(said))
        }
        ["palisade", arguments @ .., "on", host, "exits", code, "with", said] => {
            Condition::Cli(name(host), names(arguments), code.parse().during("an exit code")?, name(said))
        }
        ["on", hosts @ ..] if !hosts.is_empty() => Condition::On(names(hosts)),
        ["off", hosts @ ..] if !hosts.is_empty() => Condition::Off(names(hosts)),
        [host, "succeeds", command] => Condition::Succeeds(name(host), name(command)),
        [host, "raises", rest @ ..] => Condition::Raises(name(host), alarm(rest)?),
        [host, "clears", rest @ ..] => Condition::Clears(name(host), alarm(rest)?),
        [host, "has", "alarm", rest @ ..] => Condition::Reports(name(host), State::Alarm(alarm(rest)?)),
        [host, "has", "no", "alarm", rest @ ..] => {
            Condition::Reports(name(host), State::NoAlarm(alarm(rest)?))
        }
        ["workload", workload, "locally", state, "on", host] => {
            Condition::Reports(name(host), State::LocalWorkload(name(workload), name(state)))
        }
        [rest @ .., "as", "seen", "by", observer] => Condition::Reports(name(observer), state(rest)?),
        _ => {
            let state = state(words)?;
            let mut after_on = words.iter().skip_while(|word| **word != "on").skip(1);
            let host = after_on.next().ok_or_else(|| Trouble::new("name a host: as seen by HOST"))?;
            Condition::Reports(name(host), state)
        }
    })
}

fn state(words: &[&str]) -> Result<State> {
    let name = |word: &&str| (*word).to_owned();
    Ok(match words {
        ["workload", workload, state, rest @ ..] => State::Workload(placement(workload, state, rest)?),
        ["guest", guest, state, rest @ ..] => State::Guest(placement(guest, state, rest)?),
        ["host", host, state] => State::Host(name(host), name(state)),
        [workload, role @ ("primary" | "standby"), rest @ ..] => {
            State::Replica(replica(workload, role, rest)?)
        }
        _ => return Err(Trouble::new("not a condition")),
    })
}

fn replica(workload: &str, role: &str, words: &[&str]) -> Result<Replica> {
    let (state, place) = match words {
        ["in", "sync", place @ ..] => (ReplicaState::InSync, place),
        ["blocked", place @ ..] => (ReplicaState::Blocked, place),
        ["promoted", place @ ..] => (ReplicaState::Promoted, place),
        place => (ReplicaState::Any, place),
    };
    let host = match place {
        ["on", host] => Some((*host).to_owned()),
        ["anywhere"] => None,
        _ => return Err(Trouble::new("a replica: [in sync, blocked or promoted] on HOST or anywhere")),
    };
    Ok(Replica { workload: workload.to_owned(), host, role: role.to_owned(), state })
}

fn placement(name: &str, state: &str, words: &[&str]) -> Result<Placement> {
    let (host, failover) = match words {
        ["on", host, failover @ ..] => (Some((*host).to_owned()), failover),
        failover => (None, failover),
    };
    let failover_targets = match failover {
        [] => None,
        ["without", "failover"] => Some(Vec::new()),
        ["with", "failover", "to", hosts @ ..] if !hosts.is_empty() => Some(names(hosts)),
        _ => {
            return Err(Trouble::new(
                "after the state: [on HOST] [with failover to HOSTS, or without failover]",
            ));
        }
    };
    Ok(Placement { name: name.to_owned(), state: state.to_owned(), host, failover_targets })
}

fn alarm(words: &[&str]) -> Result<Alarm> {
    let (words, text) = match words {
        [words @ .., "with", text] => (words, *text),
        words => (words, ""),
    };
    let (code, about) = match words {
        [code] => (code, Vec::new()),
        [code, "about", about @ ..] if !about.is_empty() => (code, names(about)),
        _ => return Err(Trouble::new("an alarm: CODE [about NAMES] [with TEXT]")),
    };
    Ok(Alarm { code: (*code).to_owned(), about, text: text.to_owned() })
}

fn names(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

fn octal(word: &str) -> Result<u32> {
    u32::from_str_radix(word, 8).during("a mode like 0600")
}

fn percent(word: &str) -> Result<u32> {
    word.trim_end_matches('%').parse().during("a share like 30%")
}

/// `250ms`, `5s`, `2min`.
///
/// # Errors
/// Not a time.
pub fn duration(word: &str) -> Result<Duration> {
    let digits = word.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let count: u64 = digits.parse().during(format!("{word}: a time like 250ms, 5s or 2min"))?;
    match word.get(digits.len()..) {
        Some("ms") => Ok(Duration::from_millis(count)),
        Some("s") => Ok(Duration::from_secs(count)),
        Some("min") => Ok(Duration::from_secs(count * 60)),
        _ => Err(Trouble::new(format!("{word}: a time like 250ms, 5s or 2min"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one(line: &str) -> Kind {
        parse(line).unwrap().remove(0).kind
    }

    #[test]
    fn a_line_reads_as_a_person_means_it() {
        assert_eq!(one("kill a b # both"), Kind::Do(Action::Kill(vec!["a".into(), "b".into()])));
        let runs = Condition::RunsOn("db".into(), vec!["b".into()]);
        assert_eq!(one("wait db runs on b within 5s"), Kind::Wait(runs, Duration::from_secs(5)));
        let not_fenced = Condition::NotFenced(vec!["a".into(), "c".into()]);
        assert_eq!(one("expect a c not fenced"), Kind::Expect(not_fenced));
        let why = Condition::Why("a".into(), "b".into(), "wrong password".into());
        assert_eq!(one("expect why a on b contains \"wrong password\""), Kind::Expect(why));
        let why = Condition::WhyBegins("a".into(), "b".into(), "a was fenced ... off by bmc-a".into());
        assert_eq!(one("expect why a on b begins \"a was fenced ... off by bmc-a\""), Kind::Expect(why));
        let why = Condition::WhyTheLoser(vec!["a".into(), "b".into()], "...".into());
        assert_eq!(one("expect why the loser of a b begins ..."), Kind::Expect(why));
        let unreached = Condition::Reaches("a".into(), "b".into(), false);
        assert_eq!(one("expect a cannot reach b"), Kind::Expect(unreached));
        assert_eq!(one("expect port a-1 closed"), Kind::Expect(Condition::Port("a-1".into(), false)));
        let run = Action::Run("a".into(), "touch /run/x".into());
        assert_eq!(one("on a run \"touch /run/x\""), Kind::Do(run));
        let finds = Condition::Finds("a".into(), "gateway".into(), "failed".into());
        assert_eq!(one("expect a finds gateway failed"), Kind::Expect(finds));
        let said = Condition::Says("b".into(), "alarm".into(), String::new());
        assert_eq!(one("always b says alarm for 2min"), Kind::Always(said, Duration::from_secs(120)));
    }

    #[test]
    fn a_state_is_asked_on_its_own_host_unless_the_step_names_another() {
        let reports = |host: &str, state| Kind::Expect(Condition::Reports(host.into(), state));
        let replica = State::Replica(Replica {
            workload: "shop".into(),
            host: Some("b".into()),
            role: "standby".into(),
            state: ReplicaState::InSync,
        });
        assert_eq!(one("expect shop standby in sync on b"), reports("b", replica.clone()));
        assert_eq!(one("expect shop standby in sync on b as seen by a"), reports("a", replica));
        let guest = State::Guest(Placement {
            name: "vm".into(),
            state: "stopped".into(),
            host: None,
            failover_targets: Some(vec!["a".into(), "b".into()]),
        });
        assert_eq!(one("expect guest vm stopped with failover to a b as seen by c"), reports("c", guest));
        let member = State::Host("a".into(), "member".into());
        assert_eq!(one("expect host a member as seen by b"), reports("b", member));
        for wrong in
            ["guest vm stopped", "shop standby anywhere", "shop standby near b", "a raises", "a raises x y"]
        {
            assert!(parse(&format!("expect {wrong}")).is_err(), "{wrong}");
        }
    }

    #[test]
    fn an_alarm_is_named_by_its_code_and_a_command_is_one_word() {
        let alarm = Alarm { code: "link_silent".into(), about: vec!["a".into()], text: "link 1".into() };
        let cleared = Condition::Clears("b".into(), alarm);
        assert_eq!(one("expect b clears link_silent about a with \"link 1\""), Kind::Expect(cleared));
        let command = Condition::Succeeds("a".into(), "! grep '#' x".into());
        assert_eq!(
            one("wait a succeeds \"! grep '#' x\" within 5s"),
            Kind::Wait(command, Duration::from_secs(5))
        );
    }

    #[test]
    fn a_line_that_is_not_in_the_language_is_named() {
        let trouble = parse("kill a\n\nwait db hopes within 5s").unwrap_err().to_string();
        assert_eq!(trouble, "steps, line 3: wait db hopes within 5s: not a condition");
        assert!(parse("pass soon").unwrap_err().to_string().contains("a time like"));
    }
}
