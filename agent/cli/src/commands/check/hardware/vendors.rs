//! Identifies the vendor of a BMC (a server's management controller), and gives advice for that vendor's
//! models.
//!
//! The advice comes from the vendors' manuals. Palisade has not been tested with any of these BMCs.

use palisade_devices::survey::BmcDescription;

struct Vendor {
    /// The vendor's IANA private enterprise numbers, by which IPMI identifies it.
    enterprise_numbers: &'static [u32],
    /// The prefix of the `Manufacturer` property, by which Redfish identifies the vendor.
    name: &'static str,
    advice: &'static str,
}

const VENDORS: [Vendor; 6] = [
    Vendor {
        enterprise_numbers: &[674],
        name: "Dell",
        advice: "iDRAC has IPMI over LAN disabled by default, so resetting its settings breaks IPMI fencing",
    },
    Vendor {
        enterprise_numbers: &[11, 47196],
        name: "HP",
        advice: "iLO 5 and newer have IPMI over LAN disabled by default",
    },
    Vendor {
        enterprise_numbers: &[19046],
        name: "Lenovo",
        advice: "XClarity Controller has IPMI over LAN disabled by default, both globally and for each account",
    },
    Vendor {
        enterprise_numbers: &[10876, 47488],
        name: "Supermicro",
        advice: "by default, the BMC shares a network port with its host if its own port has no link at power-on. Set its LAN interface to `dedicated`. Redfish may need a licence",
    },
    Vendor {
        enterprise_numbers: &[10368],
        name: "Fujitsu",
        advice: "iRMC S6 has IPMI over LAN disabled by default",
    },
    Vendor { enterprise_numbers: &[49871], name: "OpenBMC", advice: "OpenBMC accepts only cipher suite 17" },
];

fn find_vendor(bmc: &BmcDescription) -> Option<&'static Vendor> {
    let reported = bmc.maker.to_lowercase();
    VENDORS.iter().find(|vendor| {
        reported.starts_with(&vendor.name.to_lowercase())
            || reported.parse().is_ok_and(|number| vendor.enterprise_numbers.contains(&number))
    })
}

/// Lists the vendor, product, firmware version and protocol, as far as they are known.
pub(super) fn describe_model(bmc: &BmcDescription) -> String {
    let vendor = match (bmc.maker.parse::<u32>(), find_vendor(bmc)) {
        (Ok(_), Some(vendor)) => vendor.name.to_owned(),
        (Ok(number), None) => format!("IANA vendor {number}"),
        (Err(_), _) => bmc.maker.clone(),
    };
    let version = &bmc.firmware;
    let firmware = if version.is_empty() { String::new() } else { format!("firmware {version}") };
    let parts = [vendor, bmc.product.clone(), firmware, bmc.protocol.clone()];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(", ")
}

/// Returns the advice for the BMC's vendor, followed by instructions for testing that the BMC can fence
/// `host`.
///
/// The instructions use a manual fence. An automated drill needs a spare vote, which a small cluster does not
/// have.
pub(super) fn vendor_notes(bmc: &BmcDescription, host: &str) -> impl Iterator<Item = String> {
    let test_instructions = format!(
        "Palisade has not been tested with a real BMC of this model. To test that it can power the host off, run `palisade host drain {host}`, then run `palisade fence {host}` on another host"
    );
    find_vendor(bmc).map(|vendor| vendor.advice.to_owned()).into_iter().chain([test_instructions])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vendor_is_recognised_by_its_number_or_its_name() {
        for (maker, expected_prefix, note_count) in [
            ("674", "Dell", 2),
            ("HPE", "HPE", 2),
            ("FUJITSU", "FUJITSU", 2),
            ("4753", "IANA vendor 4753", 1),
            ("", "", 1),
        ] {
            let bmc = BmcDescription { maker: maker.to_owned(), ..BmcDescription::default() };
            assert!(
                describe_model(&bmc).starts_with(expected_prefix)
                    && vendor_notes(&bmc, "b").count() == note_count,
                "{maker}"
            );
        }
    }
}
