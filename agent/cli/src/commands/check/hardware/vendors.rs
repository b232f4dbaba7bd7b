//! What is known of the BMCs of each maker. It comes from the makers' manuals: Palisade has been tested with none of them.

use palisade_devices::survey::BmcDescription;

struct Maker {
    /// Its private enterprise numbers at IANA, by which IPMI names it.
    numbers: &'static [u32],
    /// As Redfish's `Manufacturer` begins.
    name: &'static str,
    known: &'static str,
}

const MAKERS: [Maker; 6] = [
    Maker {
        numbers: &[674],
        name: "Dell",
        known: "iDRAC has IPMI over LAN switched off by default, so a reset of its settings ends fencing by IPMI",
    },
    Maker {
        numbers: &[11, 47196],
        name: "HP",
        known: "iLO 5 and newer have IPMI over LAN switched off by default",
    },
    Maker {
        numbers: &[19046],
        name: "Lenovo",
        known: "XClarity Controller has IPMI over LAN switched off by default, also for each account",
    },
    Maker {
        numbers: &[10876, 47488],
        name: "Supermicro",
        known: "by default, the BMC uses a port of its host if its own port has no link at power-on. Set its LAN interface to `dedicated`. Redfish may need a licence",
    },
    Maker { numbers: &[10368], name: "Fujitsu", known: "iRMC S6 has IPMI over LAN switched off by default" },
    Maker { numbers: &[49871], name: "OpenBMC", known: "OpenBMC accepts only cipher suite 17" },
];

fn maker(findings: &BmcDescription) -> Option<&'static Maker> {
    let written = findings.maker.to_lowercase();
    MAKERS.iter().find(|maker| {
        written.starts_with(&maker.name.to_lowercase())
            || written.parse().is_ok_and(|number| maker.numbers.contains(&number))
    })
}

/// The maker, the product and the firmware.
pub(super) fn describe_model(findings: &BmcDescription) -> String {
    let maker = match (findings.maker.parse::<u32>(), maker(findings)) {
        (Ok(_), Some(maker)) => maker.name.to_owned(),
        (Ok(number), None) => format!("the maker with the IANA number {number}"),
        (Err(_), _) => findings.maker.clone(),
    };
    let firmware = Some(&findings.firmware)
        .filter(|version| !version.is_empty())
        .map(|version| format!("firmware {version}"));
    let parts = [maker, findings.product.clone(), firmware.unwrap_or_default(), findings.protocol.clone()];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(", ")
}

/// `host` is the one that the BMC fences. A drill needs a spare vote, which a small cluster does not have.
pub(super) fn vendor_notes(findings: &BmcDescription, host: &str) -> impl Iterator<Item = String> {
    let untested = format!(
        "Palisade has not been tested with a real BMC of this model. To prove that it switches, empty {host} with `palisade host drain {host}`, and run `palisade fence {host}` on another host"
    );
    maker(findings).map(|maker| maker.known.to_owned()).into_iter().chain([untested])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_maker_is_known_by_its_number_and_by_its_name() {
        for (maker, begins, notes) in [
            ("674", "Dell", 2),
            ("HPE", "HPE", 2),
            ("FUJITSU", "FUJITSU", 2),
            ("4753", "the maker with", 1),
            ("", "", 1),
        ] {
            let findings = BmcDescription { maker: maker.to_owned(), ..BmcDescription::default() };
            assert!(
                describe_model(&findings).starts_with(begins)
                    && vendor_notes(&findings, "b").count() == notes,
                "{maker}"
            );
        }
    }
}
