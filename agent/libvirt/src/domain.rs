//! How a command of `virsh` names its guest. `virsh` tries the text as an id, then as a UUID, and only then as a name
//! (`virshLookupDomainInternal` in libvirt's `tools/virsh-util.c`). No option selects one of the three.

use std::fmt;

/// The command whose answer [`DomainRef::find_in_list`] and [`parse_list`] read.
pub const LIST_ALL_ARGS: [&str; 4] = ["list", "--all", "--uuid", "--name"];
/// The length of a UUID with its hyphens.
const UUID_LEN: usize = 36;

/// A text that `virsh` cannot take for another guest: a UUID, or a name that is not like an id or a UUID. It needs no quotes in a shell, or
/// in a line of several `virsh` commands.
///
/// A plain name is used as it is, because the question for its UUID would delay each start and each kill.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DomainRef(String);

impl DomainRef {
    /// `None`: the name could stand for another guest. Run [`LIST_ALL_ARGS`], and use [`DomainRef::find_in_list`].
    #[must_use]
    pub fn by_plain_name(name: &str) -> Option<Self> {
        (is_word(name) && !is_like_id(name) && name.len() != UUID_LEN).then(|| Self(name.to_owned()))
    }

    /// `None`: the text is not a UUID as libvirt prints it.
    #[must_use]
    pub fn by_uuid(uuid: &str) -> Option<Self> {
        let is_uuid = uuid.split('-').map(str::len).eq([8, 4, 4, 4, 12])
            && uuid.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
        is_uuid.then(|| Self(uuid.to_owned()))
    }

    /// The guest with this name in the answer of `list --uuid --name`.
    #[must_use]
    pub fn find_in_list(list: &str, name: &str) -> Option<Self> {
        parse_list(list).find_map(|(domain, other)| (other == name).then_some(domain))
    }

    /// The guest with this name. `ask` runs a command of `virsh`, if the name is not plain. `None`: libvirt does not list such a guest.
    ///
    /// # Errors
    /// The error of `ask`.
    pub fn find<E>(name: &str, ask: impl FnOnce(&[&str]) -> Result<String, E>) -> Result<Option<Self>, E> {
        match Self::by_plain_name(name) {
            Some(plain) => Ok(Some(plain)),
            None => Ok(Self::find_in_list(&ask(&LIST_ALL_ARGS)?, name)),
        }
    }

    /// A command about this guest. `words` begins with the name of the command.
    #[must_use]
    pub fn command_args<'a>(&'a self, words: &[&'a str]) -> Vec<&'a str> {
        [words, &["--domain", &self.0]].concat()
    }
}

impl fmt::Display for DomainRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Each guest in the answer of `list --uuid --name`, by its UUID and with its name.
pub fn parse_list(list: &str) -> impl Iterator<Item = (DomainRef, &str)> {
    let pairs = list.lines().filter_map(|line| line.trim().split_once(' '));
    pairs.filter_map(|(uuid, name)| Some((DomainRef::by_uuid(uuid)?, name.trim())))
}

/// A line for a shell that shuts a guest down. Unlike other commands, `domid` does not take a number for an id.
#[must_use]
pub fn shutdown_shell_command(name: &str) -> String {
    let domain = if is_like_id(name) { format!("$(virsh domid {name})") } else { quote_for_shell(name) };
    format!("virsh shutdown --domain {domain}")
}

/// The name of a guest as one word of a command that a person types.
#[must_use]
pub fn quote_for_shell(name: &str) -> String {
    if is_word(name) { name.to_owned() } else { format!("'{}'", name.replace('\'', r"'\''")) }
}

fn is_word(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// `strtol` reads `-0` as an id too.
fn is_like_id(name: &str) -> bool {
    name.strip_prefix(['-', '+']).unwrap_or(name).bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAIL: &str = "3ef2c7a8-6b0b-4a86-9a39-0f1c2b7d5e10";
    const OTHER: &str = "6695eb01-f6a4-8304-79aa-97f2502e193f";

    #[test]
    fn a_name_that_could_mean_another_guest_is_replaced_by_the_uuid() {
        let plain = ["db", "web-1", "1a", "--all", "a.b_c"].map(|name| (name, name));
        let looked_up = ["1", "007", "-0", "+1", MAIL, "my guest", "a;b", "büro"].map(|name| (name, OTHER));
        for (name, expected) in plain.into_iter().chain(looked_up) {
            let list = format!("warning: a b\n{MAIL} mail                          \n{OTHER} {name:30}\n");
            let domain = DomainRef::find(name, |words| (words == LIST_ALL_ARGS).then_some(list).ok_or(()))
                .unwrap()
                .unwrap();
            assert_eq!(
                domain.command_args(&["domstate", "--reason"]),
                ["domstate", "--reason", "--domain", expected]
            );
        }
    }

    #[test]
    fn a_list_that_cannot_be_read_is_not_an_empty_one() {
        assert_eq!(DomainRef::find("1", |_| Err("silent")), Err("silent"));
        assert_eq!(DomainRef::find("1", |_| Ok::<_, ()>(format!("{MAIL} mail\n{OTHER} 11\n"))), Ok(None));
    }
}
