//! A validated configuration together with its source text.
//!
//! A recording of the inputs to the cluster's decision engine stores the configuration as text. A replay
//! parses it again, and can override settings of `[timing]` to show what would have happened with other
//! values.

use std::cell::RefCell;
use std::fmt;
use std::sync::Arc;

use palisade_proto::Duration;
use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::config_reader::ConfigReader;
use crate::error::ConfigError;
use crate::timing::Timing;

/// The name of a recorded configuration in messages.
const RECORDED_CONFIG_NAME: &str = "the recorded configuration";

/// A validated configuration and its source text. Only the text is serialised, and deserialising validates it
/// again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct ConfigWithText {
    text: Arc<str>,
    cluster: Arc<Cluster>,
}

impl ConfigWithText {
    /// Validates `text` and keeps it.
    ///
    /// # Errors
    /// See [`Cluster::parse`].
    pub fn parse(text: &str, name: &str) -> Result<Self, ConfigError> {
        Ok(Self { cluster: Arc::new(Cluster::parse(text, name)?), text: text.into() })
    }

    /// The checked configuration.
    #[must_use]
    pub fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    /// The source text, which contains the locations of secrets but no secret itself (SAFE-6).
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns the text with `mode` of `[fencing]` changed to `"enforce"`, if that setting is present.
    /// Nothing else changes.
    #[must_use]
    pub fn text_with_enforce_mode(&self) -> String {
        #[derive(Default, Deserialize)]
        struct Fencing {
            mode: Option<toml::Spanned<String>>,
        }
        #[derive(Deserialize)]
        struct File {
            #[serde(default)]
            fencing: Fencing,
        }
        if let Ok(file) = toml::from_str::<File>(&self.text)
            && let Some(mode) = file.fencing.mode
            && let Some(before) = self.text.get(..mode.span().start)
            && let Some(after) = self.text.get(mode.span().end..)
        {
            return format!("{before}\"enforce\"{after}");
        }
        self.text.to_string()
    }

    /// Returns this configuration with the default probes of versions before 0.5.0 added.
    #[must_use]
    pub fn with_legacy_probes(mut self) -> Self {
        Arc::make_mut(&mut self.cluster).add_legacy_probes();
        self
    }

    /// Returns this configuration with `overrides` applied. The text is not changed.
    ///
    /// # Errors The resulting timeouts contradict one another (SAFE-10).
    pub fn with_overrides(&self, overrides: &[TimingOverride]) -> Result<Self, ConfigError> {
        let cluster = Cluster::parse_with(&self.text, RECORDED_CONFIG_NAME, overrides)?;
        Ok(Self { text: Arc::clone(&self.text), cluster: Arc::new(cluster) })
    }
}

impl From<ConfigWithText> for String {
    fn from(config: ConfigWithText) -> Self {
        Self::from(&*config.text)
    }
}

impl TryFrom<String> for ConfigWithText {
    type Error = ConfigError;

    fn try_from(text: String) -> Result<Self, ConfigError> {
        Self::parse(&text, RECORDED_CONFIG_NAME)
    }
}

type TimingField = fn(&mut Timing) -> &mut Duration;

/// The settings of `[timing]` that can be overridden. `lease` and `drift` cannot, because the recorded
/// heartbeats of the peers depend on them.
const OVERRIDABLE_SETTINGS: [(&str, TimingField); 10] = [
    ("heartbeat", |timing| &mut timing.heartbeat_interval),
    ("suspect", |timing| &mut timing.suspect_after),
    ("grace", |timing| &mut timing.quorum_loss_grace),
    ("rejoin_hold", |timing| &mut timing.rejoin_hold),
    ("join_timeout", |timing| &mut timing.join_timeout),
    ("boot_wait", |timing| &mut timing.boot_wait),
    ("restart_hold", |timing| &mut timing.restart_hold),
    ("cold_off_wait", |timing| &mut timing.cold_off_wait),
    ("order_deadline", |timing| &mut timing.order_deadline),
    ("broker_round_trip", |timing| &mut timing.broker_round_trip),
];

/// An override of one setting of `[timing]`, such as `suspect=2s`.
#[derive(Clone, Copy)]
pub struct TimingOverride {
    key: &'static str,
    field: TimingField,
    value: Duration,
}

impl TimingOverride {
    /// Parses `KEY=VALUE`. Both are written as in `[timing]`, but the value needs no quotes.
    ///
    /// # Errors
    /// A message that says what is wrong and what can be written instead.
    pub fn parse(text: &str) -> Result<Self, String> {
        let overridable_keys = || OVERRIDABLE_SETTINGS.map(|(key, _)| key).join(", ");
        let Some((key, value)) = text.split_once('=') else {
            return Err(format!("`{text}` is not a valid setting: write KEY=VALUE, such as suspect=2s"));
        };
        let key = key.trim().strip_prefix("timing.").unwrap_or(key.trim());
        if matches!(key, "lease" | "drift") {
            return Err(format!(
                "`{key}` cannot be changed, because the recorded heartbeats depend on it. These settings can be changed: {}",
                overridable_keys()
            ));
        }
        let Some((key, field)) = OVERRIDABLE_SETTINGS.iter().find(|(name, _)| *name == key) else {
            return Err(format!(
                "`{key}` is not a setting of [timing]. These settings can be changed: {}",
                overridable_keys()
            ));
        };
        let value = value.trim().trim_matches('"');
        let deferred_errors = &RefCell::default();
        let reader = ConfigReader { text: value, file_name: key, sibling_settings: &[], deferred_errors };
        let spanned = toml::Spanned::new(0..value.len(), value.to_owned());
        let value = reader.read_duration(&spanned).map_err(|error| error.to_string())?;
        Ok(Self { key, field: *field, value })
    }

    /// The name of the setting in a [`crate::TimingContradiction`].
    pub(super) fn setting_name(&self) -> String {
        format!("timing.{}", self.key)
    }

    pub(super) fn apply(&self, timing: &mut Timing) {
        *(self.field)(timing) = self.value;
    }
}

impl fmt::Display for TimingOverride {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} = {}", self.key, self.value)
    }
}

impl fmt::Debug for TimingOverride {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
