//! What a Redfish service says about itself. Only the members that are listed here are kept, because any other may name the machine.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tokio::time::{self, Instant};

use super::driver::{RedfishDriver, SERVICE_ROOT};
use super::resource::{ComputerSystem, is_safe_local_path};
use crate::survey::{self, BmcDescription, BmcSurveyor};
use crate::text::sanitize;

/// It stands for the path of the system, which may be a serial number.
const SYSTEM: &str = "/redfish/v1/Systems/1";
const RESET: &str = "/Actions/#ComputerSystem.Reset";
const ALLOWED: &str = "ResetType@Redfish.AllowableValues";

/// Parts of three resources (DSP8010).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedfishAnswers {
    root: Value,
    system: Value,
    manager: Value,
}

impl BmcSurveyor for RedfishDriver {
    async fn collect_answers(&mut self, deadline: Instant) -> survey::SurveyAnswers {
        let path = self.known_system_path.clone().unwrap_or_default();
        let mut read = async |path: &str| {
            let reply = if is_safe_local_path(path) {
                time::timeout_at(deadline, self.get_authenticated(path)).await.ok().and_then(Result::ok)
            } else {
                None
            };
            reply.and_then(|reply| serde_json::from_slice::<Value>(&reply.body).ok()).unwrap_or_default()
        };
        let (root, system) = (read(SERVICE_ROOT).await, read(&path).await);
        let manager =
            read(system.pointer("/Links/ManagedBy/0/@odata.id").and_then(Value::as_str).unwrap_or_default())
                .await;
        survey::SurveyAnswers::Redfish(Box::new(RedfishAnswers::of(&root, (&path, &system), &manager)))
    }
}

fn only(resource: &Value, names: &[&str]) -> Map<String, Value> {
    names.iter().filter_map(|name| Some(((*name).to_owned(), resource.get(name)?.clone()))).collect()
}

impl RedfishAnswers {
    fn of(root: &Value, (path, system): (&str, &Value), manager: &Value) -> Self {
        let mut kept = only(system, &["@odata.type", "Manufacturer", "Model", "PowerState"]);
        // Its form is kept, since the driver has to read that.
        let uuid = system
            .get("UUID")
            .and_then(Value::as_str)
            .map(|uuid| uuid.replace(|letter: char| letter.is_ascii_alphanumeric(), "1"));
        kept.extend(uuid.map(|uuid| ("UUID".to_owned(), uuid.into())));
        if let Some(reset) = system.pointer(RESET) {
            let below = reset
                .get("target")
                .and_then(Value::as_str)
                .and_then(|target| target.strip_prefix(path.trim_end_matches('/')));
            let mut action = only(reset, &[ALLOWED]);
            action.insert(
                "target".to_owned(),
                below.map_or_else(|| "/elsewhere".to_owned(), |below| format!("{SYSTEM}{below}")).into(),
            );
            kept.insert("Actions".to_owned(), json!({ "#ComputerSystem.Reset": action }));
        }
        Self {
            root: only(root, &["RedfishVersion", "Vendor"]).into(),
            system: kept.into(),
            manager: only(manager, &["Model", "FirmwareVersion"]).into(),
        }
    }

    pub(crate) fn describe_bmc(&self) -> BmcDescription {
        let text = |resource: &Value, name: &str| {
            resource
                .get(name)
                .and_then(Value::as_str)
                .map(|text| sanitize(text.trim()))
                .filter(|text| !text.is_empty())
        };
        let system = ComputerSystem::parse(self.system.to_string().as_bytes()).ok();
        let note = system.as_ref().and_then(|system| match &system.reset_action {
            Some(reset) if !reset.target.starts_with(SYSTEM) => Some("its action to switch the power does not lie below the system, so Palisade does not use it"),
            Some(reset) if reset.allowed_types.is_none() => Some("it does not list the ways in which it can switch, so only a fence shows whether it accepts ForceOff"),
            Some(reset) if reset.allows("ForceOff") => None,
            Some(_) | None => Some("it does not offer ForceOff now"),
        });
        BmcDescription {
            maker: text(&self.system, "Manufacturer")
                .or_else(|| text(&self.root, "Vendor"))
                .unwrap_or_default(),
            product: [text(&self.system, "Model"), text(&self.manager, "Model")]
                .into_iter()
                .flatten()
                .collect::<Vec<_>>()
                .join(" with "),
            firmware: text(&self.manager, "FirmwareVersion").unwrap_or_default(),
            protocol: text(&self.root, "RedfishVersion")
                .map(|version| format!("Redfish {version}"))
                .unwrap_or_default(),
            power_reading: system.map(|system| system.power),
            notes: note.into_iter().map(str::to_owned).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transcript_does_not_name_the_machine() {
        let path = "/redfish/v1/Systems/SN77";
        let system = json!({
            "@odata.id": path, "SerialNumber": "SN77", "HostName": "SN77", "UUID": "00000077-0000-0000-0000-000000000077", "Model": "R1",
            "PowerState": "On", "Actions": { "#ComputerSystem.Reset": { "target": format!("{path}/Actions/Reset"), "@Redfish.ActionInfo": path } },
        });
        let other = json!({ "UUID": "SN77", "Oem": { "ServiceTag": "SN77" }, "FirmwareVersion": "1.0" });
        let answers = RedfishAnswers::of(&other, (path, &system), &other);
        assert!(!serde_json::to_string(&answers).unwrap().contains("77"), "{answers:?}");
        let BmcDescription { product, firmware, power_reading: reads, notes, .. } = answers.describe_bmc();
        assert_eq!(
            (product.as_str(), firmware.as_str(), reads),
            ("R1", "1.0", Some(palisade_ladder::DeviceReading::On))
        );
        assert!(notes[0].starts_with("it does not list"), "{notes:?}");
    }
}
