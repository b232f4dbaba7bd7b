//! The alarms about lost writes. They name the interval by the wall clock, which the engine does not have, and outlast the process.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};

use palisade_core::record::{AlarmCode, Event, Subject, Verb};
use palisade_core::status::Status;
use palisade_proto::Time;

use crate::state_file::StateFile;

const PATH: &str = "/run/palisade/losses";
/// The loss of a night is still shown on the next day.
const STANDS: palisade_proto::Duration = palisade_proto::Duration::secs(24 * 3600);

/// The last loss of each workload in words, and when its alarm ends.
pub(super) struct DataLosses {
    all: BTreeMap<String, (String, Time)>,
    file: Option<StateFile>,
}

impl DataLosses {
    /// As the previous process of this boot left them.
    pub(super) fn open() -> Self {
        let file = crate::identity::boot_id().ok().map(|boot| StateFile::new(Path::new(PATH), &boot));
        let content = file.as_ref().and_then(|file| file.load().ok().flatten());
        Self {
            all: content.and_then(|content| serde_json::from_slice(&content).ok()).unwrap_or_default(),
            file,
        }
    }

    /// Takes in one record.
    pub(super) fn see(&mut self, event: &Event, now: Time) {
        if let Event::DataLoss(loss) = event {
            let time = |ago_ms| {
                let time = SystemTime::now().checked_sub(Duration::from_millis(ago_ms));
                humantime::format_rfc3339_millis(
                    time.unwrap_or(SystemTime::UNIX_EPOCH).max(SystemTime::UNIX_EPOCH),
                )
                .to_string()
            };
            let what = format!(
                "{}. To end this alarm, run `palisade notify ack` on {}",
                loss.in_words(&time),
                loss.host
            );
            self.all.insert(loss.workload.name.clone(), (what, now.after(STANDS)));
        } else if matches!(event, Event::Operator(order) if order.order == Some(Verb::Acknowledge))
            && self.any(now)
        {
            self.all.clear();
        } else {
            return;
        }
        if let (Some(file), Ok(content)) = (&self.file, serde_json::to_vec(&self.all))
            && let Err(error) = file.save(&content)
        {
            tracing::warn!(%error, "cannot write {PATH}, so a restart of the agent ends the alarm about lost writes");
        }
    }

    pub(super) fn any(&self, now: Time) -> bool {
        self.all.values().any(|(_, until)| now < *until)
    }

    pub(super) fn add_alarms(&self, status: &mut Status, now: Time) {
        for (workload, (what, _)) in self.all.iter().filter(|(_, (_, until))| now < *until) {
            let about = Subject {
                host: Some(status.host.clone()),
                workload: Some(workload.clone()),
                ..Subject::default()
            };
            status.add_alarm_about(AlarmCode::DataLost, about, what.clone());
        }
    }
}
