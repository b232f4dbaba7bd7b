//! Collects and interprets the Redfish resources that describe a BMC, for `palisade check hardware`.
//!
//! Users share the result, so it must not identify the machine. Only an explicit list of properties is kept,
//! and the system's path and UUID are replaced with placeholders.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tokio::time::{self, Instant};

use super::driver::{RedfishDriver, SERVICE_ROOT};
use super::resource::{ComputerSystem, is_safe_local_path};
use crate::survey::{self, BmcDescription, BmcSurveyor};
use crate::text::sanitize;

/// Replaces the real path of the system, which may contain a serial number.
const PLACEHOLDER_SYSTEM_PATH: &str = "/redfish/v1/Systems/1";
const RESET_ACTION_POINTER: &str = "/Actions/#ComputerSystem.Reset";
const ALLOWED_RESET_TYPES: &str = "ResetType@Redfish.AllowableValues";

/// The anonymised service root, `ComputerSystem` and `Manager` resources of a BMC.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedfishAnswers {
    root: Value,
    system: Value,
    manager: Value,
}

impl BmcSurveyor for RedfishDriver {
    async fn collect_answers(&mut self, deadline: Instant) -> survey::SurveyAnswers {
        let system_path = self.known_system_path.clone().unwrap_or_default();
        let mut fetch = async |path: &str| {
            if !is_safe_local_path(path) {
                return Value::Null;
            }
            match time::timeout_at(deadline, self.get_authenticated(path)).await {
                Ok(Ok(reply)) => serde_json::from_slice(&reply.body).unwrap_or_default(),
                Ok(Err(_)) | Err(_) => Value::Null,
            }
        };
        let root = fetch(SERVICE_ROOT).await;
        let system = fetch(&system_path).await;
        let manager_path = system.pointer("/Links/ManagedBy/0/@odata.id").and_then(Value::as_str);
        let manager = fetch(manager_path.unwrap_or_default()).await;
        survey::SurveyAnswers::Redfish(Box::new(RedfishAnswers::anonymize(
            &root,
            &system_path,
            &system,
            &manager,
        )))
    }
}

fn select_properties(resource: &Value, names: &[&str]) -> Map<String, Value> {
    names.iter().filter_map(|name| Some(((*name).to_owned(), resource.get(name)?.clone()))).collect()
}

impl RedfishAnswers {
    fn anonymize(root: &Value, system_path: &str, system: &Value, manager: &Value) -> Self {
        let mut properties =
            select_properties(system, &["@odata.type", "Manufacturer", "Model", "PowerState"]);
        if let Some(uuid) = system.get("UUID").and_then(Value::as_str) {
            // Mask the digits but keep the format, which the driver has to be able to parse.
            let masked = uuid.replace(|character: char| character.is_ascii_alphanumeric(), "1");
            properties.insert("UUID".to_owned(), masked.into());
        }
        if let Some(reset) = system.pointer(RESET_ACTION_POINTER) {
            let target = reset.get("target").and_then(Value::as_str);
            let masked_target =
                match target.and_then(|target| target.strip_prefix(system_path.trim_end_matches('/'))) {
                    Some(suffix) => format!("{PLACEHOLDER_SYSTEM_PATH}{suffix}"),
                    None => "/elsewhere".to_owned(),
                };
            let mut action = select_properties(reset, &[ALLOWED_RESET_TYPES]);
            action.insert("target".to_owned(), masked_target.into());
            properties.insert("Actions".to_owned(), json!({ "#ComputerSystem.Reset": action }));
        }
        Self {
            root: select_properties(root, &["RedfishVersion", "Vendor"]).into(),
            system: properties.into(),
            manager: select_properties(manager, &["Model", "FirmwareVersion"]).into(),
        }
    }

    pub(crate) fn describe_bmc(&self) -> BmcDescription {
        let system = ComputerSystem::parse(self.system.to_string().as_bytes()).ok();
        let warning = system.as_ref().and_then(reset_action_warning);
        let maker =
            text_property(&self.system, "Manufacturer").or_else(|| text_property(&self.root, "Vendor"));
        let models = [text_property(&self.system, "Model"), text_property(&self.manager, "Model")];
        let version = text_property(&self.root, "RedfishVersion");
        BmcDescription {
            maker: maker.unwrap_or_default(),
            product: models.into_iter().flatten().collect::<Vec<_>>().join(" with "),
            firmware: text_property(&self.manager, "FirmwareVersion").unwrap_or_default(),
            protocol: version.map(|version| format!("Redfish {version}")).unwrap_or_default(),
            power_reading: system.map(|system| system.power),
            notes: warning.into_iter().map(str::to_owned).collect(),
        }
    }
}

/// Returns a warning if the system's reset action may not be usable for fencing.
fn reset_action_warning(system: &ComputerSystem) -> Option<&'static str> {
    match &system.reset_action {
        Some(reset) if !reset.target.starts_with(PLACEHOLDER_SYSTEM_PATH) => {
            Some("its power action is outside the system's path, so Palisade does not use it")
        }
        Some(reset) if reset.allowed_types.is_none() => Some(
            "it does not list its reset types, so only a real fence will show whether it accepts ForceOff",
        ),
        Some(reset) if reset.allows("ForceOff") => None,
        Some(_) | None => Some("it does not currently offer ForceOff"),
    }
}

/// Returns a string property, trimmed and sanitised, or `None` if it is missing or blank.
fn text_property(resource: &Value, name: &str) -> Option<String> {
    resource
        .get(name)
        .and_then(Value::as_str)
        .map(|text| sanitize(text.trim()))
        .filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anonymized_answers_do_not_identify_the_machine() {
        let path = "/redfish/v1/Systems/SN77";
        let system = json!({
            "@odata.id": path, "SerialNumber": "SN77", "HostName": "SN77", "UUID": "00000077-0000-0000-0000-000000000077", "Model": "R1",
            "PowerState": "On", "Actions": { "#ComputerSystem.Reset": { "target": format!("{path}/Actions/Reset"), "@Redfish.ActionInfo": path } },
        });
        let root_and_manager =
            json!({ "UUID": "SN77", "Oem": { "ServiceTag": "SN77" }, "FirmwareVersion": "1.0" });
        let answers = RedfishAnswers::anonymize(&root_and_manager, path, &system, &root_and_manager);
        assert!(!serde_json::to_string(&answers).unwrap().contains("77"), "{answers:?}");
        let BmcDescription { product, firmware, power_reading, notes, .. } = answers.describe_bmc();
        assert_eq!(
            (product.as_str(), firmware.as_str(), power_reading),
            ("R1", "1.0", Some(palisade_ladder::DeviceReading::On))
        );
        assert!(notes[0].starts_with("it does not list"), "{notes:?}");
    }
}
