//! An account of our own in this host's BMC (IPMI 2.0, 22.26 to 22.30): made from inside, where no password is needed.

use std::time::{Duration, Instant};

use ipmi_rs_core::connection::{Message, NetFn};
use ring::rand::{SecureRandom, SystemRandom};
use zeroize::Zeroizing;

use super::device::{self, LocalBmc};
use super::{device_path as path, read_lan_config};

/// The account's name.
pub const USER: &str = "palisade";
const SET_USER_ACCESS: u8 = 0x43;
const GET_USER_ACCESS: u8 = 0x44;
const SET_USER_NAME: u8 = 0x45;
const GET_USER_NAME: u8 = 0x46;
const SET_USER_PASSWORD: u8 = 0x47;
/// Enough to switch power.
const OPERATOR: u8 = 3;
/// The length that every BMC accepts, also for IPMI 1.5.
const PASSWORD_BYTES: usize = 16;
/// Some BMCs write to a slow memory at each step.
const LIMIT: Duration = Duration::from_secs(20);

/// Makes the account, or gives it a new password.
///
/// # Errors
/// Why not, and what to do.
pub fn create() -> Result<Zeroizing<String>, String> {
    let path = path().ok_or("there is no /dev/ipmi0. Run `modprobe -a ipmi_si ipmi_devintf`")?;
    let channel = read_lan_config()
        .ok_or("the BMC has no IPv4 address. Set one in the BMC's network settings")?
        .channel;
    let mut device = LocalBmc::open(&path, Instant::now() + LIMIT)
        .map_err(|error| format!("{}: {error}", path.display()))?;
    let mut ask = |what: &str, command: u8, data: &[u8]| {
        let answer = device.query(&Message::new_request(NetFn::App, command, data.to_vec()));
        answer.map_err(|error| {
            (format!("{what}: {error}"), matches!(error, device::LocalBmcError::CompletionCode(_)))
        })
    };
    let access = ask("reading its users", GET_USER_ACCESS, &[channel, 1]).map_err(|(why, _)| why)?;
    let [most, fixed] = [0, 2].map(|at| access.get(at).map_or(0, |byte| byte & 0x3f));
    let mut names = Vec::new();
    for id in 1..=most {
        // Many BMCs refuse to name an account that has no name.
        let name = match ask("reading its users", GET_USER_NAME, &[id]) {
            Ok(name) => name,
            Err((_, true)) => Vec::new(),
            Err((why, false)) => return Err(why),
        };
        let name: Vec<u8> = name.into_iter().take_while(|byte| *byte != 0).collect();
        names.push(String::from_utf8_lossy(&name).into_owned());
    }
    let id = place(&names, fixed)?;
    let password = password().ok_or("the kernel provides no random bytes")?;
    let padded =
        |text: &str| -> Vec<u8> { text.bytes().chain(std::iter::repeat(0)).take(PASSWORD_BYTES).collect() };
    let with = |head: &[u8], text: &str| Zeroizing::new([head, padded(text).as_slice()].concat());
    // Its access comes before its password, so that the account never has more rights than it needs.
    for (what, command, data) in [
        ("naming the account", SET_USER_NAME, with(&[id], USER)),
        ("limiting the account", SET_USER_ACCESS, Zeroizing::new(vec![0x90 | channel, id, OPERATOR, 0])),
        ("setting its password", SET_USER_PASSWORD, with(&[id, 2], &password)),
        ("enabling the account", SET_USER_PASSWORD, with(&[id, 1], "")),
    ] {
        ask(what, command, &data).map_err(|(why, _)| why)?;
    }
    Ok(password)
}

/// The number of our account in a table of users, the first of which is number 1: the one that it has, or a free one.
fn place(names: &[String], fixed: u8) -> Result<u8, String> {
    let numbered = || (1..=u8::MAX).zip(names);
    let ours = numbered().find(|(_, name)| *name == USER);
    // The first one is the anonymous user.
    let free = || numbered().find(|(id, name)| name.is_empty() && *id > fixed.max(1));
    ours.or_else(free).map(|(id, _)| id).ok_or_else(|| {
        let users = numbered().filter(|(_, name)| !name.is_empty());
        let users: Vec<String> = users.map(|(id, name)| format!("{id} ({name})")).collect();
        format!(
            "the BMC has no free user account. Its users are {}. Delete a user that is not needed: `ipmitool user set name ID \"\"`",
            users.join(", ")
        )
    })
}

/// With a letter of each kind, since some BMCs insist on that.
fn password() -> Option<Zeroizing<String>> {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    loop {
        let mut bytes = Zeroizing::new([0_u8; PASSWORD_BYTES]);
        SystemRandom::new().fill(bytes.as_mut()).ok()?;
        let mut password = Zeroizing::new(String::with_capacity(PASSWORD_BYTES));
        password.extend(
            bytes.iter().filter_map(|byte| LETTERS.get(usize::from(byte % 64)).copied().map(char::from)),
        );
        let kinds: [fn(u8) -> bool; 4] = [
            |byte| byte.is_ascii_uppercase(),
            |byte| byte.is_ascii_lowercase(),
            |byte| byte.is_ascii_digit(),
            |byte| byte.is_ascii_punctuation(),
        ];
        if kinds.iter().all(|kind| password.bytes().any(kind)) {
            return Some(password);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_takes_a_free_place_or_its_own() {
        let place = |names: &[&str], fixed| {
            place(&names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>(), fixed)
        };
        assert_eq!(place(&["", "admin", "", ""], 1), Ok(3));
        assert_eq!(place(&["", "", "", ""], 0), Ok(2));
        assert_eq!(place(&["", "", "", ""], 3), Ok(4));
        assert_eq!(place(&["", "admin", "", "palisade"], 1), Ok(4));
        let full = place(&["", "admin", "monitor"], 1).unwrap_err();
        assert!(
            full.starts_with(
                "the BMC has no free user account. Its users are 2 (admin), 3 (monitor). Delete"
            ),
            "{full}"
        );
    }

    #[test]
    fn a_password_is_new_and_fits_every_bmc() {
        let (one, other) = (password().unwrap(), password().unwrap());
        assert!(one != other && one.len() == PASSWORD_BYTES);
    }
}
