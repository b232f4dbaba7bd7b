//! Creates Palisade's user account in this host's BMC (IPMI 2.0, 22.26 to 22.30).
//!
//! Other hosts log in with this account to fence this host. The account is created through the kernel's IPMI
//! device, which needs no existing password.

use std::time::{Duration, Instant};

use ipmi_rs_core::connection::{Message, NetFn};
use ring::rand::{SecureRandom, SystemRandom};
use zeroize::Zeroizing;

use super::device::{LocalBmc, LocalBmcError};
use super::{device_path, read_lan_config};

/// The user name of the account.
pub const USER: &str = "palisade";
const SET_USER_ACCESS: u8 = 0x43;
const GET_USER_ACCESS: u8 = 0x44;
const SET_USER_NAME: u8 = 0x45;
const GET_USER_NAME: u8 = 0x46;
const SET_USER_PASSWORD: u8 = 0x47;
/// The lowest privilege level that may switch the power.
const PRIVILEGE_OPERATOR: u8 = 3;
/// The flags of `SET_USER_ACCESS` that change the user's access and enable IPMI messaging.
const ENABLE_MESSAGING: u8 = 0x90;
const NO_SESSION_LIMIT: u8 = 0;
/// The operation of `SET_USER_PASSWORD` that enables the user.
const OPERATION_ENABLE_USER: u8 = 1;
/// The operation of `SET_USER_PASSWORD` that sets the password.
const OPERATION_SET_PASSWORD: u8 = 2;
/// The bits that hold a number of users in the response to `GET_USER_ACCESS`.
const USER_COUNT_MASK: u8 = 0x3f;
/// The first user id is reserved for the anonymous user.
const ANONYMOUS_USER_ID: u8 = 1;
/// The password length that every BMC accepts, even with IPMI 1.5. The user name field has this length too.
const PASSWORD_BYTES: usize = 16;
/// The time limit for all commands together. Some BMCs write to slow flash memory after each one.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Creates the account, or gives an existing one a new password. Returns the password.
///
/// # Errors
/// Fails if this host has no BMC with an IPv4 address, if the BMC has no free account, or if a command fails.
pub fn create() -> Result<Zeroizing<String>, String> {
    let path = device_path().ok_or("there is no /dev/ipmi0. Run `modprobe -a ipmi_si ipmi_devintf`")?;
    let channel = read_lan_config()
        .ok_or("the BMC has no IPv4 address. Set one in the BMC's network settings")?
        .channel;
    let mut device = LocalBmc::open(&path, Instant::now() + TIMEOUT)
        .map_err(|error| format!("{}: {error}", path.display()))?;
    let mut send = |step: &str, command: u8, data: &[u8]| {
        let response = device.query(&Message::new_request(NetFn::App, command, data.to_vec()));
        response.map_err(|error| CommandError {
            message: format!("{step}: {error}"),
            was_rejected: matches!(error, LocalBmcError::CompletionCode(_)),
        })
    };

    let access = send("reading its users", GET_USER_ACCESS, &[channel, ANONYMOUS_USER_ID])
        .map_err(|error| error.message)?;
    let max_users = access.first().map_or(0, |byte| byte & USER_COUNT_MASK);
    let fixed_users = access.get(2).map_or(0, |byte| byte & USER_COUNT_MASK);
    let mut names = Vec::new();
    for id in 1..=max_users {
        let name = match send("reading its users", GET_USER_NAME, &[id]) {
            Ok(name) => name,
            // Many BMCs reject this command for an unused account.
            Err(CommandError { was_rejected: true, .. }) => Vec::new(),
            Err(error) => return Err(error.message),
        };
        let name: Vec<u8> = name.into_iter().take_while(|byte| *byte != 0).collect();
        names.push(String::from_utf8_lossy(&name).into_owned());
    }

    let id = choose_user_id(&names, fixed_users)?;
    let password = generate_password().ok_or("the kernel provides no random bytes")?;
    // The privilege is set before the password, so that the account never has more rights than it needs.
    for (step, command, data) in [
        ("naming the account", SET_USER_NAME, padded_request_data(&[id], USER)),
        (
            "limiting the account",
            SET_USER_ACCESS,
            Zeroizing::new(vec![ENABLE_MESSAGING | channel, id, PRIVILEGE_OPERATOR, NO_SESSION_LIMIT]),
        ),
        (
            "setting its password",
            SET_USER_PASSWORD,
            padded_request_data(&[id, OPERATION_SET_PASSWORD], &password),
        ),
        ("enabling the account", SET_USER_PASSWORD, padded_request_data(&[id, OPERATION_ENABLE_USER], "")),
    ] {
        send(step, command, &data).map_err(|error| error.message)?;
    }
    Ok(password)
}

struct CommandError {
    message: String,
    /// Whether the BMC answered with an error code, as opposed to not answering properly.
    was_rejected: bool,
}

/// Builds the data of a request from `header` and a zero-padded user name or password.
fn padded_request_data(header: &[u8], text: &str) -> Zeroizing<Vec<u8>> {
    // The buffer never grows, so it leaves no copy of the password in freed memory.
    let mut data = Zeroizing::new(Vec::with_capacity(header.len() + PASSWORD_BYTES));
    data.extend_from_slice(header);
    data.extend(text.bytes().chain(std::iter::repeat(0)).take(PASSWORD_BYTES));
    data
}

/// Returns the id of Palisade's account if it exists, and otherwise the first free id.
///
/// `names` starts with user 1. The first `fixed_users` accounts cannot be renamed.
fn choose_user_id(names: &[String], fixed_users: u8) -> Result<u8, String> {
    let accounts = || (1..=u8::MAX).zip(names);
    if let Some((id, _)) = accounts().find(|(_, name)| *name == USER) {
        return Ok(id);
    }
    let last_reserved_id = fixed_users.max(ANONYMOUS_USER_ID);
    if let Some((id, _)) = accounts().find(|(id, name)| name.is_empty() && *id > last_reserved_id) {
        return Ok(id);
    }
    let users: Vec<String> =
        accounts().filter(|(_, name)| !name.is_empty()).map(|(id, name)| format!("{id} ({name})")).collect();
    Err(format!(
        "the BMC has no free user account. Its users are {}. Delete a user that is not needed: `ipmitool user set name ID \"\"`",
        users.join(", ")
    ))
}

/// Generates a random password with an upper-case letter, a lower-case letter, a digit and a punctuation
/// mark, because some BMCs require all four. Returns `None` if no random bytes are available.
fn generate_password() -> Option<Zeroizing<String>> {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    loop {
        let mut bytes = Zeroizing::new([0_u8; PASSWORD_BYTES]);
        SystemRandom::new().fill(bytes.as_mut()).ok()?;
        let mut password = Zeroizing::new(String::with_capacity(PASSWORD_BYTES));
        password.extend(
            bytes.iter().filter_map(|byte| ALPHABET.get(usize::from(byte % 64)).copied().map(char::from)),
        );
        let required_classes: [fn(u8) -> bool; 4] = [
            |byte| byte.is_ascii_uppercase(),
            |byte| byte.is_ascii_lowercase(),
            |byte| byte.is_ascii_digit(),
            |byte| byte.is_ascii_punctuation(),
        ];
        if required_classes.iter().all(|class| password.bytes().any(class)) {
            return Some(password);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_existing_account_or_else_the_first_free_id_is_chosen() {
        let choose = |names: &[&str], fixed_users| {
            choose_user_id(&names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>(), fixed_users)
        };
        assert_eq!(choose(&["", "admin", "", ""], 1), Ok(3));
        assert_eq!(choose(&["", "", "", ""], 0), Ok(2));
        assert_eq!(choose(&["", "", "", ""], 3), Ok(4));
        assert_eq!(choose(&["", "admin", "", "palisade"], 1), Ok(4));
        let error = choose(&["", "admin", "monitor"], 1).unwrap_err();
        assert!(
            error.starts_with(
                "the BMC has no free user account. Its users are 2 (admin), 3 (monitor). Delete"
            ),
            "{error}"
        );
    }

    #[test]
    fn passwords_differ_and_have_the_length_that_every_bmc_accepts() {
        let first = generate_password().unwrap();
        let second = generate_password().unwrap();
        assert!(first != second && first.len() == PASSWORD_BYTES);
    }
}
