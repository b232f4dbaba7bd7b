//! The alarms about lost writes and about a split brain. Their cause is over, so they stand until an operator has acknowledged them, and
//! outlast the process.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};

use palisade_core::record::{AlarmCode, AlarmSubject, Event, OrderKind};
use palisade_core::status::Status;
use palisade_proto::Time;

use crate::state_file::StateFile;

const KINDS: [(AlarmCode, &str); 2] =
    [(AlarmCode::DataLost, "/run/palisade/losses"), (AlarmCode::SplitBrain, "/run/palisade/split-brains")];
/// The harm of a night is still shown on the next day.
const STANDS: palisade_proto::Duration = palisade_proto::Duration::secs(24 * 3600);
const ADVICE: &str = ". To end this alarm, run `palisade notify ack` on ";

pub(super) struct LatchedAlarms([Kind; 2]);

struct Kind {
    code: AlarmCode,
    /// The last harm to each workload in words, and when its alarm ends. The empty name stands for the cluster.
    all: BTreeMap<String, (String, Time)>,
    file: Option<StateFile>,
}

impl LatchedAlarms {
    /// As the previous process of this boot left it.
    pub(super) fn open() -> Self {
        Self(KINDS.map(|(code, path)| {
            let file = crate::identity::boot_id().ok().map(|boot| StateFile::new(Path::new(path), &boot));
            let content = file.as_ref().and_then(|file| file.load().ok().flatten());
            Kind {
                code,
                all: content.and_then(|content| serde_json::from_slice(&content).ok()).unwrap_or_default(),
                file,
            }
        }))
    }

    /// Takes in one record.
    pub(super) fn observe(&mut self, event: &Event, now: Time) {
        let harm = harm(event);
        let is_acknowledged =
            matches!(event, Event::Operator(order) if order.order == Some(OrderKind::Acknowledge));
        for kind in &mut self.0 {
            match &harm {
                Some((code, workload, what)) if *code == kind.code => {
                    kind.all.insert(workload.clone(), (what.clone(), now.after(STANDS)));
                }
                _ if is_acknowledged && !kind.all.is_empty() => kind.all.clear(),
                _ => continue,
            }
            if let (Some(file), Ok(content)) = (&kind.file, serde_json::to_vec(&kind.all))
                && let Err(error) = file.save(&content)
            {
                tracing::warn!(%error, "cannot write to /run/palisade, so a restart of the agent ends the alarm {}", kind.code.stored_key());
            }
        }
    }

    fn standing(&self, now: Time) -> impl Iterator<Item = (AlarmCode, &String, &String)> {
        self.0.iter().flat_map(move |kind| {
            let standing = kind.all.iter().filter(move |(_, (_, until))| now < *until);
            standing.map(|(workload, (what, _))| (kind.code, workload, what))
        })
    }

    pub(super) fn has_active(&self, now: Time) -> bool {
        self.standing(now).next().is_some()
    }

    pub(super) fn add_alarms(&self, status: &mut Status, now: Time) {
        for (code, workload, what) in self.standing(now) {
            // An earlier release has saved the advice too.
            let what = what.split(ADVICE).next().unwrap_or_default();
            let what = format!("{what}{ADVICE}{}", status.host);
            let workload = (!workload.is_empty()).then(|| workload.clone());
            status.add_alarm_about(
                code,
                AlarmSubject { host: Some(status.host.clone()), workload, ..AlarmSubject::default() },
                what,
            );
        }
    }
}

/// Its code, its workload and its words. Lost writes are named by the wall clock, which the engine does not have.
fn harm(event: &Event) -> Option<(AlarmCode, String, String)> {
    if let Event::DataLoss(loss) = event
        && !loss.may_be_lossless
    {
        let time = |ago_ms| {
            let time = SystemTime::now().checked_sub(Duration::from_millis(ago_ms));
            humantime::format_rfc3339_millis(
                time.unwrap_or(SystemTime::UNIX_EPOCH).max(SystemTime::UNIX_EPOCH),
            )
            .to_string()
        };
        return Some((AlarmCode::DataLost, loss.workload.name.clone(), loss.describe(&time)));
    }
    let Event::Alarm(alarm) = event else { return None };
    let code = alarm.code.filter(|code| *code == AlarmCode::SplitBrain)?;
    Some((code, alarm.subject.workload.clone().unwrap_or_default(), alarm.message.clone()))
}
