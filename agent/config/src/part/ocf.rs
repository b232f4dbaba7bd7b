//! `ocf`: a resource agent of the OCF Resource Agent API 1.1, such as those of ClusterLabs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use palisade_proto::Duration;
use serde::Deserialize;

use super::{ExclusiveResource, ExclusiveResources, PartDefinition};
use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;
use crate::secret_detection::is_secret_option;

/// Where the API looks for agents, in a folder for each provider.
const AGENTS: &str = "/usr/lib/ocf/resource.d";

/// A resource with its options. Never a promotable one.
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
        Path::new(AGENTS).join(&self.provider).join(&self.agent)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Raw {
    agent: SpannedText,
    #[serde(default)]
    options: BTreeMap<SpannedText, Value>,
}

/// Agents know texts alone; people write numbers without quotes.
#[derive(Deserialize)]
#[serde(untagged, expecting = "an option of a resource agent must be text, a whole number, true or false")]
enum Value {
    Text(String),
    Number(i64),
    Flag(bool),
}

impl Value {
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
    const DESCRIPTION: &'static str = "a resource agent (OCF), as Pacemaker uses them, with its options. The agent must be installed on each host in `hosts`, for example with the package resource-agents";
    /// Agents say how long they need: a volume group takes longer than a link.
    const DEFAULT_TIMEOUTS: [Option<Duration>; 2] = [None, None];

    type Raw = Raw;

    fn from_raw(raw: &Raw, source: &ConfigReader<'_>) -> Result<Self, ConfigError> {
        let written = raw.agent.get_ref();
        let parts: Vec<&str> = written.split(':').collect();
        let (provider, agent) = match parts.as_slice() {
            ["ocf", provider, agent] | [provider, agent] => (*provider, *agent),
            _ => ("", ""),
        };
        let is_name = |name: &str| {
            let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
            name.starts_with(|first: char| first.is_ascii_alphanumeric()) && name.bytes().all(allowed)
        };
        if !is_name(provider) || !is_name(agent) {
            let what = format!("`{}` is not a valid resource agent", printable(written));
            return Err(source.error(
                raw.agent.span(),
                what,
                "write its provider and its name, such as \"heartbeat:Filesystem\"",
            ));
        }
        for (name, value) in &raw.options {
            let (written, value) = (name.get_ref(), value.text());
            let is_option = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
            if written.is_empty() || !written.bytes().all(is_option) || value.contains('\0') {
                let what = format!("`{}` is not a valid option of a resource agent", printable(written));
                return Err(source.error(name.span(), what, format!("write an option that `crm_resource --show-metadata ocf:{provider}:{agent}` or the agent's manual page names")));
            }
            if is_secret_option(written, &value) {
                // SAFE-6
                let what =
                    format!("`{written}` is a secret, which must not be written in the configuration file");
                let help = "write the secret into a file that only root can read, and give the resource agent an option that names this file. If the agent has no such option, start the program by `command`";
                source.defer_error(source.error(name.span(), what, help).without_excerpt());
            }
        }
        Ok(Self { provider: provider.to_owned(), agent: agent.to_owned(), options: raw.options() })
    }

    fn exclusive_resources(raw: &Raw) -> ExclusiveResources {
        let agent = raw.agent.get_ref();
        let agent = agent.strip_prefix("ocf:").unwrap_or(agent);
        let options = raw.options();
        let written = options.iter().map(|(name, value)| format!("{name}={value}"));
        let same = ExclusiveResource {
            identity: [Self::NAME.to_owned(), agent.to_owned()].into_iter().chain(written).collect(),
            description: format!("resource agent `{agent}` with the same options"),
            kind_name: "resource",
            is_host_local: false,
        };
        let taken = agent
            .strip_prefix("heartbeat:")
            .and_then(|agent| ExclusiveResource::from_ocf_agent(agent, &options));
        ExclusiveResources { span: raw.agent.span(), resources: taken.into_iter().chain([same]).collect() }
    }

    fn title(&self) -> String {
        format!("{}:{}", self.provider, self.agent)
    }

    /// Agents that add addresses: IPaddr2, IPv6addr and their like.
    fn is_harmful_without_storage(&self) -> bool {
        self.agent.starts_with("IP")
    }
}

#[cfg(test)]
mod tests {
    use crate::{Cluster, PartKind};

    const HOST: &str = "[cluster]\nname = \"x\"\nkeys = [ { id = 1, file = \"/k\" } ]\n[[host]]\nid = 0\nname = \"a\"\n\
        machine = \"4c4c4544-0051-3510-8052-b4c04f4d3130\"\nlinks = [\"10.0.0.1:1\"]\n\
        [[workload]]\nid = 1\nname = \"w\"\nhosts = [\"a\"]\n";

    #[test]
    fn a_resource_agent_has_a_provider_a_name_and_options() {
        let parsed = |part: &str| Cluster::parse(&format!("{HOST}parts = [ {part} ]"), "x");
        let cluster = parsed("{ ocf = \"ocf:heartbeat:Filesystem\", options = { directory = \"/srv\", force_unmount = true, x = 5 } }").unwrap();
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
            let error = parsed(part).unwrap_err();
            assert!(error.message().contains("is not a valid resource agent"), "{part}: {error}");
        }
        let error = parsed("{ ocf = \"heartbeat:Dummy\", options = { \"a b\" = \"\" } }").unwrap_err();
        assert!(error.message().contains("is not a valid option"), "{error}");
    }
}
