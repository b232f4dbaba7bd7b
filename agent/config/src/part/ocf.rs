//! The part kind `ocf`: a resource that is controlled by a resource agent, the kind of script that Pacemaker
//! uses (OCF Resource Agent API 1.1).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use palisade_proto::Duration;
use serde::Deserialize;

use super::{ExclusiveResource, ExclusiveResources, PartDefinition};
use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;
use crate::secret_detection::is_secret_option;

/// The standard location of resource agents, with a subdirectory for each provider.
const RESOURCE_AGENT_DIR: &str = "/usr/lib/ocf/resource.d";

/// A resource agent and its options. Promotable resources are not supported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ocf {
    /// Who provides the agent, such as `heartbeat`.
    pub provider: String,
    /// The agent's own name, such as `Filesystem`.
    pub agent: String,
    /// The options for the resource agent.
    pub options: BTreeMap<String, String>,
}

impl Ocf {
    /// The agent's program.
    #[must_use]
    pub fn program(&self) -> PathBuf {
        Path::new(RESOURCE_AGENT_DIR).join(&self.provider).join(&self.agent)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Raw {
    agent: SpannedText,
    #[serde(default)]
    options: BTreeMap<SpannedText, RawOptionValue>,
}

/// The value of an option. Resource agents receive only strings, but users may write numbers and booleans
/// without quotes.
#[derive(Deserialize)]
#[serde(untagged, expecting = "an option of a resource agent must be text, a whole number, true or false")]
enum RawOptionValue {
    Text(String),
    Number(i64),
    Flag(bool),
}

impl RawOptionValue {
    fn text(&self) -> String {
        match self {
            Self::Text(text) => text.clone(),
            Self::Number(number) => number.to_string(),
            Self::Flag(flag) => flag.to_string(),
        }
    }
}

impl Raw {
    fn options(&self) -> BTreeMap<String, String> {
        self.options.iter().map(|(name, value)| (name.get_ref().clone(), value.text())).collect()
    }
}

impl PartDefinition for Ocf {
    const NAME: &'static str = "ocf";
    const SHORTHAND_SETTING: Option<&'static str> = Some("agent");
    const EXAMPLE: &'static str = "{ agent = \"heartbeat:Filesystem\", options = { device = \"/dev/sdb1\", directory = \"/srv/www\", fstype = \"ext4\" } }";
    const DESCRIPTION: &'static str = "an OCF resource agent, as in Pacemaker, with its options. Install it on all `hosts`, for example from resource-agents";
    /// Each resource agent declares its own timeouts in its metadata.
    const DEFAULT_TIMEOUTS: [Option<Duration>; 2] = [None, None];

    type Raw = Raw;

    fn from_raw(raw: &Raw, reader: &ConfigReader<'_>) -> Result<Self, ConfigError> {
        let full_name = raw.agent.get_ref();
        let parts: Vec<&str> = full_name.split(':').collect();
        let (provider, agent) = match parts.as_slice() {
            ["ocf", provider, agent] | [provider, agent] => (*provider, *agent),
            _ => ("", ""),
        };
        let is_valid_name = |name: &str| {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
            name.starts_with(|first: char| first.is_ascii_alphanumeric()) && name.bytes().all(is_allowed)
        };
        if !is_valid_name(provider) || !is_valid_name(agent) {
            let message = format!("`{}` is not a valid resource agent", printable(full_name));
            return Err(reader.error(
                raw.agent.span(),
                message,
                "write its provider and its name, such as \"heartbeat:Filesystem\"",
            ));
        }
        for (name, value) in &raw.options {
            check_option(name, &value.text(), provider, agent, reader)?;
        }
        Ok(Self { provider: provider.to_owned(), agent: agent.to_owned(), options: raw.options() })
    }

    fn exclusive_resources(raw: &Raw) -> ExclusiveResources {
        let agent = raw.agent.get_ref();
        let agent = agent.strip_prefix("ocf:").unwrap_or(agent);
        let options = raw.options();
        let assignments = options.iter().flat_map(|(name, value)| [name.clone(), value.clone()]);
        let invocation = ExclusiveResource {
            identity: [Self::NAME.to_owned(), agent.to_owned()].into_iter().chain(assignments).collect(),
            description: format!("resource agent `{agent}` with the same options"),
            kind_name: "resource",
            is_host_local: false,
        };
        let claimed = agent
            .strip_prefix("heartbeat:")
            .and_then(|agent| ExclusiveResource::from_ocf_agent(agent, &options));
        ExclusiveResources {
            span: raw.agent.span(),
            resources: claimed.into_iter().chain([invocation]).collect(),
        }
    }

    fn title(&self) -> String {
        format!("{}:{}", self.provider, self.agent)
    }

    /// True for the resource agents that add IP addresses, such as `IPaddr2` and `IPv6addr`.
    fn is_harmful_without_storage(&self) -> bool {
        self.agent.starts_with("IP")
    }
}

fn check_option(
    name: &SpannedText,
    value: &str,
    provider: &str,
    agent: &str,
    reader: &ConfigReader<'_>,
) -> Result<(), ConfigError> {
    let option = name.get_ref();
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    if option.is_empty() || !option.bytes().all(is_allowed) || value.contains('\0') {
        let message = format!("`{}` is not a valid option of a resource agent", printable(option));
        let help = format!(
            "write an option that `crm_resource --show-metadata ocf:{provider}:{agent}` or the agent's manual page names"
        );
        return Err(reader.error(name.span(), message, help));
    }
    // SAFE-6: the configuration file is not private, so it must not contain secrets.
    if is_secret_option(option, value) {
        let message = format!("`{option}` is a secret, which must not be written in the configuration file");
        let help = "put the secret in a file that only root can read, and give the resource agent an option that names this file. If the agent has no such option, start the program with `command`";
        reader.defer_error(reader.error(name.span(), message, help).without_excerpt());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::{Cluster, PartKind};

    const BASE_CONFIG: &str = "[cluster]\nname = \"x\"\nkeys = [ { id = 1, file = \"/k\" } ]\n[[host]]\nid = 0\nname = \"a\"\n\
        machine = \"4c4c4544-0051-3510-8052-b4c04f4d3130\"\nlinks = [\"10.0.0.1:1\"]\n\
        [[workload]]\nid = 1\nname = \"w\"\nhosts = [\"a\"]\n";

    #[test]
    fn resource_agent_and_options_are_parsed_and_validated() {
        let parse = |part: &str| Cluster::parse(&format!("{BASE_CONFIG}parts = [ {part} ]"), "x");
        let cluster = parse("{ ocf = \"ocf:heartbeat:Filesystem\", options = { directory = \"/srv\", force_unmount = true, x = 5 } }").unwrap();
        let PartKind::Ocf(ocf) = &cluster.workloads[0].parts[0].kind else { panic!("a resource") };
        assert_eq!(ocf.program().to_str(), Some("/usr/lib/ocf/resource.d/heartbeat/Filesystem"));
        let options: Vec<&str> = ocf.options.values().map(String::as_str).collect();
        assert_eq!(options, ["/srv", "true", "5"]);
        for part in [
            "{ ocf = \"Filesystem\" }",
            "{ ocf = \"../x:y\" }",
            "{ ocf = \"a:/b\" }",
            "{ ocf = \"lsb:a:b\" }",
            "{ ocf = \"\" }",
        ] {
            let error = parse(part).unwrap_err();
            assert!(error.message().contains("is not a valid resource agent"), "{part}: {error}");
        }
        let error = parse("{ ocf = \"heartbeat:Dummy\", options = { \"a b\" = \"\" } }").unwrap_err();
        assert!(error.message().contains("is not a valid option"), "{error}");
    }
}
