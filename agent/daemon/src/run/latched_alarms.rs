//! Latches the alarms about lost writes and about a split brain (a workload that ran on two hosts at once).
//!
//! Other alarms end when their cause does. These two report damage that has already been done, so they stay
//! active until an operator acknowledges them, or for a day at most. They are saved in `/run`, so they
//! survive a restart of the agent.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};

use palisade_core::record::{AlarmCode, AlarmSubject, Event, OrderKind};
use palisade_core::status::Status;
use palisade_proto::Time;

use crate::state_file::StateFile;

/// The code of each latched alarm, and the file in which alarms with that code are saved.
const ALARM_FILES: [(AlarmCode, &str); 2] =
    [(AlarmCode::DataLost, "/run/palisade/losses"), (AlarmCode::SplitBrain, "/run/palisade/split-brains")];
/// How long an unacknowledged alarm stays active. This is long enough that an incident during the night is
/// still shown on the next working day.
const ALARM_LIFETIME: palisade_proto::Duration = palisade_proto::Duration::secs(24 * 3600);
const ACKNOWLEDGE_HINT: &str = ". To end this alarm, run `palisade notify ack` on ";

/// All latched alarms of this host.
pub(super) struct LatchedAlarms([AlarmGroup; 2]);

/// The latched alarms that have the same code.
struct AlarmGroup {
    code: AlarmCode,
    /// The latest message for each workload, and when it expires. An alarm about the whole cluster has the
    /// empty string as its key. This map is also the format of the file.
    by_workload: BTreeMap<String, (String, Time)>,
    file: Option<StateFile>,
}

impl AlarmGroup {
    fn load(code: AlarmCode, path: &str) -> Self {
        let file = crate::identity::boot_id().ok().map(|boot| StateFile::new(Path::new(path), &boot));
        let content = file.as_ref().and_then(|file| file.load().ok().flatten());
        let by_workload =
            content.and_then(|content| serde_json::from_slice(&content).ok()).unwrap_or_default();
        Self { code, by_workload, file }
    }

    fn save(&self) {
        if let Some(file) = &self.file
            && let Ok(content) = serde_json::to_vec(&self.by_workload)
            && let Err(error) = file.save(&content)
        {
            tracing::warn!(%error, "cannot write to /run/palisade, so restarting the agent will clear the alarm {}", self.code.stored_key());
        }
    }

    /// Returns the workload and the message of each alarm that has not expired.
    fn active(&self, now: Time) -> impl Iterator<Item = (&String, &String)> {
        self.by_workload
            .iter()
            .filter(move |(_, (_, expires_at))| now < *expires_at)
            .map(|(workload, (message, _))| (workload, message))
    }
}

impl LatchedAlarms {
    /// Loads the alarms that the previous agent process has saved during this boot, if any.
    pub(super) fn open() -> Self {
        Self(ALARM_FILES.map(|(code, path)| AlarmGroup::load(code, path)))
    }

    /// Raises an alarm if `event` reports damage, and clears all alarms if it is an acknowledgement.
    pub(super) fn observe(&mut self, event: &Event, now: Time) {
        let damage = Damage::from_event(event);
        let is_acknowledgement =
            matches!(event, Event::Operator(order) if order.order == Some(OrderKind::Acknowledge));
        for group in &mut self.0 {
            if let Some(damage) = &damage
                && damage.code == group.code
            {
                group
                    .by_workload
                    .insert(damage.workload.clone(), (damage.message.clone(), now.after(ALARM_LIFETIME)));
                group.save();
            } else if is_acknowledgement && !group.by_workload.is_empty() {
                group.by_workload.clear();
                group.save();
            }
        }
    }

    pub(super) fn has_active(&self, now: Time) -> bool {
        self.0.iter().any(|group| group.active(now).next().is_some())
    }

    pub(super) fn add_alarms(&self, status: &mut Status, now: Time) {
        for group in &self.0 {
            for (workload, message) in group.active(now) {
                // Messages that were saved by an earlier release already end with the hint.
                let message = message.split(ACKNOWLEDGE_HINT).next().unwrap_or_default();
                let message = format!("{message}{ACKNOWLEDGE_HINT}{}", status.host);
                let workload = if workload.is_empty() { None } else { Some(workload.clone()) };
                let subject =
                    AlarmSubject { host: Some(status.host.clone()), workload, ..AlarmSubject::default() };
                status.add_alarm_about(group.code, subject, message);
            }
        }
    }
}

/// An event that raises a latched alarm.
struct Damage {
    code: AlarmCode,
    /// The name of the workload, or the empty string for the whole cluster.
    workload: String,
    message: String,
}

impl Damage {
    fn from_event(event: &Event) -> Option<Self> {
        if let Event::DataLoss(loss) = event
            && !loss.may_be_lossless
        {
            // The record has only relative times, because it is created by the decision engine, which has no
            // wall clock.
            let message = loss.describe(&format_past_timestamp);
            return Some(Self { code: AlarmCode::DataLost, workload: loss.workload.name.clone(), message });
        }
        if let Event::Alarm(alarm) = event
            && alarm.code == Some(AlarmCode::SplitBrain)
        {
            let workload = alarm.subject.workload.clone().unwrap_or_default();
            return Some(Self { code: AlarmCode::SplitBrain, workload, message: alarm.message.clone() });
        }
        None
    }
}

/// Formats the wall-clock time `ago_ms` milliseconds before now as an RFC 3339 timestamp.
fn format_past_timestamp(ago_ms: u64) -> String {
    let time = SystemTime::now().checked_sub(Duration::from_millis(ago_ms)).unwrap_or(SystemTime::UNIX_EPOCH);
    // `humantime` cannot format a time before 1970.
    humantime::format_rfc3339_millis(time.max(SystemTime::UNIX_EPOCH)).to_string()
}
