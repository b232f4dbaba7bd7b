//! Refers to a guest in a `virsh` command without ambiguity.
//!
//! `virsh` interprets its domain argument first as a numeric id, then as a UUID, and only then as a name (see
//! `virshLookupDomainInternal` in libvirt's `tools/virsh-util.c`). No option selects one of the three, so a
//! command for a guest named `1` could act on a different guest. [`DomainRef`] uses the UUID in such cases.

use std::fmt;

/// The `virsh` command whose output [`DomainRef::find_in_list`] and [`parse_list`] expect.
pub const LIST_ALL_ARGS: [&str; 4] = ["list", "--all", "--uuid", "--name"];
/// The length of a UUID with its hyphens.
const UUID_LEN: usize = 36;

/// A domain argument that can match only one guest: either a UUID, or a *plain* name, which looks like
/// neither an id nor a UUID. The argument needs no quoting in a shell or in a list of `virsh` commands.
///
/// Plain names are used directly, because looking up the UUID would delay every start and every kill.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DomainRef(String);

impl DomainRef {
    /// Refers to a guest by its name. Returns `None` if `name` is ambiguous or needs quoting. In that case,
    /// run [`LIST_ALL_ARGS`] and use [`DomainRef::find_in_list`].
    #[must_use]
    pub fn by_plain_name(name: &str) -> Option<Self> {
        let is_plain = is_shell_safe(name) && !looks_like_id(name) && name.len() != UUID_LEN;
        if is_plain { Some(Self(name.to_owned())) } else { None }
    }

    /// Refers to a guest by its UUID. Returns `None` unless `uuid` has the hyphenated form that libvirt
    /// prints.
    #[must_use]
    pub fn by_uuid(uuid: &str) -> Option<Self> {
        let is_uuid = uuid.split('-').map(str::len).eq([8, 4, 4, 4, 12])
            && uuid.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
        if is_uuid { Some(Self(uuid.to_owned())) } else { None }
    }

    /// Finds the guest with this name in the output of `virsh list --uuid --name`.
    #[must_use]
    pub fn find_in_list(list: &str, name: &str) -> Option<Self> {
        parse_list(list).find(|(_, listed_name)| *listed_name == name).map(|(domain, _)| domain)
    }

    /// Returns a reference to the guest with this name. If the name is not plain, this calls `run_virsh` to
    /// list the guests, and returns `None` if none of them has the name.
    ///
    /// # Errors
    /// Returns the error of `run_virsh`.
    pub fn find<E>(
        name: &str,
        run_virsh: impl FnOnce(&[&str]) -> Result<String, E>,
    ) -> Result<Option<Self>, E> {
        match Self::by_plain_name(name) {
            Some(plain) => Ok(Some(plain)),
            None => Ok(Self::find_in_list(&run_virsh(&LIST_ALL_ARGS)?, name)),
        }
    }

    /// Appends this guest to `args`, which consist of a `virsh` command and its options.
    #[must_use]
    pub fn command_args<'a>(&'a self, args: &[&'a str]) -> Vec<&'a str> {
        [args, &["--domain", &self.0]].concat()
    }
}

impl fmt::Display for DomainRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Parses the output of `virsh list --uuid --name` into the UUID and the name of each guest.
pub fn parse_list(list: &str) -> impl Iterator<Item = (DomainRef, &str)> {
    let pairs = list.lines().filter_map(|line| line.trim().split_once(' '));
    pairs.filter_map(|(uuid, name)| Some((DomainRef::by_uuid(uuid)?, name.trim())))
}

/// Returns a shell command that shuts the guest down. A numeric name is resolved with `virsh domid`, which,
/// unlike other commands, does not interpret a number as an id.
#[must_use]
pub fn shutdown_shell_command(name: &str) -> String {
    let domain = if looks_like_id(name) { format!("$(virsh domid {name})") } else { quote_for_shell(name) };
    format!("virsh shutdown --domain {domain}")
}

/// Quotes a guest's name, if necessary, for a shell command that is shown to an operator.
#[must_use]
pub fn quote_for_shell(name: &str) -> String {
    if is_shell_safe(name) { name.to_owned() } else { format!("'{}'", name.replace('\'', r"'\''")) }
}

fn is_shell_safe(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// Whether `virsh` would take `name` for a numeric id. `virsh` parses ids with `strtol`, which also accepts a
/// sign, as in `-0`.
fn looks_like_id(name: &str) -> bool {
    name.strip_prefix(['-', '+']).unwrap_or(name).bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAIL_UUID: &str = "3ef2c7a8-6b0b-4a86-9a39-0f1c2b7d5e10";
    const OTHER_UUID: &str = "6695eb01-f6a4-8304-79aa-97f2502e193f";

    #[test]
    fn ambiguous_names_are_replaced_by_the_uuid() {
        let plain = ["db", "web-1", "1a", "--all", "a.b_c"].map(|name| (name, name));
        let looked_up =
            ["1", "007", "-0", "+1", MAIL_UUID, "my guest", "a;b", "büro"].map(|name| (name, OTHER_UUID));
        for (name, expected) in plain.into_iter().chain(looked_up) {
            let list =
                format!("warning: a b\n{MAIL_UUID} mail                          \n{OTHER_UUID} {name:30}\n");
            let run_virsh = |args: &[&str]| if args == LIST_ALL_ARGS { Ok(list) } else { Err(()) };
            let domain = DomainRef::find(name, run_virsh).unwrap().unwrap();
            assert_eq!(
                domain.command_args(&["domstate", "--reason"]),
                ["domstate", "--reason", "--domain", expected]
            );
        }
    }

    #[test]
    fn failed_listing_is_distinguished_from_unknown_guest() {
        assert_eq!(DomainRef::find("1", |_| Err("silent")), Err("silent"));
        assert_eq!(
            DomainRef::find("1", |_| Ok::<_, ()>(format!("{MAIL_UUID} mail\n{OTHER_UUID} 11\n"))),
            Ok(None)
        );
    }
}
