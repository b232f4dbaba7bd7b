//! Discovers the cipher suite and the identity (GUID or MAC address) for an IPMI login by trying logins.
//!
//! The fence driver checks the identity before every action, so that it never reports or changes the power
//! state of the wrong machine (SAFE-4 in `agent/ARCHITECTURE.md`).

use palisade_config::IpmiIdentity;
use palisade_ladder::{DeviceError, DeviceIdentity};

use super::BmcLoginError;
use crate::draft::IpmiLogin;
use crate::host_facts::BmcFacts;

/// Logs in with the given settings, and checks the BMC's identity and the account's privilege.
type TryLogin<'a> = &'a dyn Fn(&IpmiLogin) -> Result<(), BmcLoginError>;

/// Returns a GUID that no BMC has. A login with it fails with an error that contains the real GUID.
pub(crate) fn placeholder_guid() -> IpmiIdentity {
    IpmiIdentity::Guid(DeviceIdentity("0000000000000000000000000000000a".to_owned()))
}

pub(super) fn placeholder_mac() -> IpmiIdentity {
    IpmiIdentity::Mac(DeviceIdentity("00000000000a".to_owned()))
}

pub(crate) fn identity_name(identity: &IpmiIdentity) -> &'static str {
    match identity {
        IpmiIdentity::Guid(_) => "GUID",
        IpmiIdentity::Mac(_) => "MAC address",
    }
}

/// Chooses an identity from what a host has read from its own BMC. The GUID is preferred, unless it is
/// missing or one of `other_bmcs` has the same GUID.
pub(super) fn reported_identity(own_bmc: &BmcFacts, other_bmcs: &[&BmcFacts]) -> Option<IpmiIdentity> {
    let guid_of = |bmc: &BmcFacts| bmc.guid.clone().map(DeviceIdentity);
    let mac = own_bmc.mac.clone().map(|mac| IpmiIdentity::Mac(DeviceIdentity(mac)));
    let Some(guid) = guid_of(own_bmc) else { return mac };
    let is_shared =
        other_bmcs.iter().filter_map(|other| guid_of(other)).any(|other| other.is_same_uuid(&guid));
    if is_shared && mac.is_some() { mac } else { Some(IpmiIdentity::Guid(guid)) }
}

/// Adjusts the cipher suite and the identity of `login` until it works.
///
/// If `is_reported` is set, the host has read the identity from its own BMC. The identity is then never
/// adjusted, because a mismatch means that the address belongs to another host's BMC.
pub(super) fn find_working_login(
    login: &IpmiLogin,
    is_reported: bool,
    try_login: TryLogin<'_>,
) -> Result<IpmiLogin, BmcLoginError> {
    let first_error = match find_identity(login, is_reported, try_login) {
        Ok(login) => return Ok(login),
        Err(error) => error,
    };
    // A BMC without cipher suite 17 may answer with any error code, stay silent, or behave as if the password
    // were wrong. So almost every failure is worth a retry with suite 3.
    let is_unrelated_to_cipher =
        matches!(first_error.0, DeviceError::WrongIdentity { .. } | DeviceError::Unreachable { .. });
    if login.cipher_suite == 3 || is_unrelated_to_cipher {
        return Err(first_error);
    }
    match find_identity(&IpmiLogin { cipher_suite: 3, ..login.clone() }, is_reported, try_login) {
        Err(error) if error_rank(&error.0) <= error_rank(&first_error.0) => Err(first_error),
        result => result,
    }
}

fn find_identity(
    login: &IpmiLogin,
    is_reported: bool,
    try_login: TryLogin<'_>,
) -> Result<IpmiLogin, BmcLoginError> {
    let Err(error) = try_login(login) else { return Ok(login.clone()) };
    if is_reported {
        return Err(error);
    }
    let identity = match (&error.0, &login.identity) {
        (DeviceError::WrongIdentity { found, .. }, IpmiIdentity::Guid(_)) => {
            IpmiIdentity::Guid(found.clone())
        }
        (DeviceError::WrongIdentity { found, .. }, IpmiIdentity::Mac(_)) => IpmiIdentity::Mac(found.clone()),
        // The driver refuses a BMC whose GUID is blank.
        (DeviceError::Refused { .. }, IpmiIdentity::Guid(_)) => {
            return find_identity(
                &IpmiLogin { identity: placeholder_mac(), ..login.clone() },
                false,
                try_login,
            );
        }
        _ => return Err(error),
    };
    let login = IpmiLogin { identity, ..login.clone() };
    try_login(&login)?;
    Ok(login)
}

/// Ranks errors by how far the login got. If both cipher suites fail, the error with the higher rank is
/// reported.
fn error_rank(error: &DeviceError) -> u8 {
    match error {
        DeviceError::NoAnswer { .. }
        | DeviceError::Unreachable { .. }
        | DeviceError::Cancelled
        | DeviceError::NotSent { .. }
        | DeviceError::NotReserved { .. } => 0,
        DeviceError::NoCommonCipher { .. } => 1,
        DeviceError::Refused { .. } | DeviceError::MalformedResponse { .. } => 2,
        DeviceError::LoginRefused { .. } => 3,
        DeviceError::PrivilegeTooLow { .. } => 4,
        DeviceError::WrongIdentity { .. } => 5,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GUID: &str = "a123456789abcdefa123456789abcde1";
    const MAC: &str = "3cecef123456";

    fn guid() -> IpmiIdentity {
        IpmiIdentity::Guid(DeviceIdentity(GUID.to_owned()))
    }

    fn mac() -> IpmiIdentity {
        IpmiIdentity::Mac(DeviceIdentity(MAC.to_owned()))
    }

    fn login(identity: IpmiIdentity) -> IpmiLogin {
        IpmiLogin { address: ([192, 0, 2, 1], 623).into(), user: "u".to_owned(), identity, cipher_suite: 17 }
    }

    /// A fake BMC, which may reject suite 17 and may have no GUID.
    fn fake_bmc_login(
        login: &IpmiLogin,
        suite_17_error: Option<&DeviceError>,
        has_guid: bool,
    ) -> Result<(), BmcLoginError> {
        let result = match (suite_17_error, &login.identity) {
            (Some(error), _) if login.cipher_suite == 17 => Err(error.clone()),
            (_, IpmiIdentity::Guid(_)) if !has_guid => Err(DeviceError::Refused { code: String::new() }),
            (_, IpmiIdentity::Guid(expected)) => expected.check_matches(guid().digits().clone()),
            (_, IpmiIdentity::Mac(expected)) => expected.check_matches(mac().digits().clone()),
        };
        result.map_err(|error| (error, String::new()))
    }

    #[test]
    fn any_rejection_of_suite_17_falls_back_to_suite_3() {
        for error in [
            DeviceError::NoCommonCipher { detail: String::new() },
            DeviceError::NoAnswer { waited_ms: 1 },
            DeviceError::Refused { code: String::new() },
            DeviceError::MalformedResponse { detail: String::new() },
            DeviceError::LoginRefused { step: String::new() },
            DeviceError::PrivilegeTooLow { detail: String::new() },
        ] {
            for (has_guid, identity) in [(true, guid()), (false, mac())] {
                let bmc = |login: &IpmiLogin| fake_bmc_login(login, Some(&error), has_guid);
                let found = find_working_login(&login(placeholder_guid()), false, &bmc).unwrap();
                assert_eq!((found.cipher_suite, found.identity), (3, identity), "{error:?}");
            }
        }
        let found =
            find_working_login(&login(placeholder_guid()), false, &|login| fake_bmc_login(login, None, true));
        assert_eq!(found, Ok(login(guid())));
    }

    #[test]
    fn safe_4_an_identity_that_the_host_has_reported_is_never_corrected() {
        for reported in [placeholder_guid(), placeholder_mac()] {
            for has_guid in [true, false] {
                let bmc = |login: &IpmiLogin| fake_bmc_login(login, None, has_guid);
                assert!(find_working_login(&login(reported.clone()), true, &bmc).is_err());
            }
        }
    }

    #[test]
    fn wrong_password_error_takes_precedence_over_cipher_error() {
        for working_suite in [3, 17] {
            let bmc = |login: &IpmiLogin| {
                if login.cipher_suite == working_suite {
                    return Err((DeviceError::LoginRefused { step: String::new() }, "password".to_owned()));
                }
                Err((DeviceError::NoCommonCipher { detail: String::new() }, "cipher".to_owned()))
            };
            assert_eq!(find_working_login(&login(guid()), true, &bmc).unwrap_err().1, "password");
        }
    }

    #[test]
    fn mac_address_replaces_a_blank_or_shared_guid() {
        let facts = |guid: Option<&str>| BmcFacts {
            address: [192, 0, 2, 1].into(),
            guid: guid.map(str::to_owned),
            mac: Some(MAC.to_owned()),
            cipher_suites: Vec::new(),
        };
        assert_eq!(reported_identity(&facts(Some(GUID)), &[&facts(None)]), Some(guid()));
        assert_eq!(reported_identity(&facts(Some(GUID)), &[&facts(Some(GUID))]), Some(mac()));
        assert_eq!(reported_identity(&facts(None), &[]), Some(mac()));
    }
}
