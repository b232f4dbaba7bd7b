//! Decides whether a change to a workload's parts can be applied while the workload is running.

use super::Workload;
use crate::Cluster;
use crate::part::{Part, PartKind};

impl PartKind {
    /// Whether both parts start the same resource. For a database or a VM, only the name and version are
    /// compared, because its other settings can change while it runs.
    #[must_use]
    pub fn starts_same_resource(&self, other: &Self) -> bool {
        if let (Self::Postgres(this), Self::Postgres(other)) = (self, other) {
            return (this.version, &this.name) == (other.version, &other.name);
        }
        if let (Self::Libvirt(this), Self::Libvirt(other)) = (self, other) {
            return this.domain == other.domain;
        }
        self == other
    }
}

impl Workload {
    /// Whether both workloads start the same resources in the same order, regardless of their other settings.
    #[must_use]
    pub fn starts_same_resources(&self, other: &Self) -> bool {
        self.parts.len() == other.parts.len() && self.kept_parts(other) == self.parts.len()
    }

    /// Returns the number of leading parts that start the same resources in both workloads.
    #[must_use]
    pub fn kept_parts(&self, other: &Self) -> usize {
        self.parts
            .iter()
            .zip(&other.parts)
            .take_while(|(this, other)| starts_same_resource(this, other))
            .count()
    }

    /// Whether the `running` workload can be changed into this one without a full restart.
    ///
    /// The [kept parts](Self::kept_parts) keep running, the remaining old parts stop, and the remaining new
    /// parts start. Parts may be added or removed, but only an address may be replaced, because editing a
    /// setting must not unexpectedly restart a service.
    #[must_use]
    pub fn can_replace_running(&self, running: &Self) -> bool {
        let kept = self.kept_parts(running);
        let [old, new] = [running, self].map(|workload| -> Vec<&Part> {
            let remaining = workload.parts.iter().skip(kept);
            remaining.filter(|part| !matches!(part.kind, PartKind::Address(_))).collect()
        });
        let (shorter, longer) = if old.len() < new.len() { (&old, &new) } else { (&new, &old) };
        let mut rest = longer.iter();
        let only_adds_or_removes =
            shorter.iter().all(|part| rest.any(|other| starts_same_resource(part, other)));
        let restarts_guest = shorter.iter().any(|part| matches!(part.kind, PartKind::Libvirt(_)));
        // SAFE-13: a replicated part may only start through a full start of the workload, which first checks
        // that no other replica has newer data.
        let affects_replicated_part = longer.iter().any(|part| part.kind.is_replicated());
        kept > 0 && only_adds_or_removes && !restarts_guest && !affects_replicated_part
    }
}

impl Cluster {
    /// Returns the workloads that `previous` lacks. This includes a workload that keeps its id but gets another
    /// virtual machine, because that machine may already be running.
    pub fn workloads_added_since(&self, previous: &Self) -> impl Iterator<Item = &Workload> {
        self.workloads.iter().filter(|workload| {
            let Some(old) = previous.workload(workload.id) else { return true };
            workload.guests().any(|guest| old.guests().all(|old_guest| old_guest.domain != guest.domain))
        })
    }
}

fn starts_same_resource(this: &Part, other: &Part) -> bool {
    this.kind.starts_same_resource(&other.kind)
}

#[cfg(test)]
mod tests {
    use crate::{Cluster, Workload};

    /// Builds a workload with one part for each character: `p` and `P` are one database with different
    /// settings, `v` is a VM, a digit is an address, and any other letter is a systemd unit.
    fn workload(letters: &str) -> Workload {
        let part = |letter| match letter {
            'p' => "{ postgres = \"15/main\" }".to_owned(),
            'P' => "{ postgres = { cluster = \"15/main\", synchronous_strict = true } }".to_owned(),
            'v' => "{ libvirt = { domain = \"shop\", xml = \"/shop.xml\" } }".to_owned(),
            '1'..='9' => format!("{{ address = \"10.0.0.5{letter}/24\" }}"),
            _ => format!("{{ systemd = \"{letter}.service\" }}"),
        };
        let parts = letters.chars().map(part).collect::<Vec<_>>().join(", ");
        let host = |id: u8| {
            format!(
                "[[host]]\nid = {id}\nname = \"h{id}\"\nmachine = \"4c4c4544-0051-3510-8052-b4c04f4d313{id}\"\nlinks = [\"10.0.0.{id}:1\"]\n"
            )
        };
        let text = format!(
            "[cluster]\nname = \"x\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n{}{}\
             [[workload]]\nid = 1\nname = \"shop\"\nhosts = [\"h1\", \"h2\"]\nparts = [ {parts} ]\n",
            host(1),
            host(2)
        );
        Cluster::parse(&text, "x").unwrap().workloads.remove(0)
    }

    #[test]
    fn only_safe_changes_apply_to_a_running_workload() {
        for (first_parts, second_parts, is_allowed) in [
            ("p", "p1", true),
            ("p1", "p2", true),
            ("p1", "Pa1", true),
            ("abc", "ac", true),
            ("v", "v1", true),
            ("a", "av", true),
            ("p", "1p", false),
            ("a", "ap", false),
            ("ap", "abp", false),
            ("av", "a1v", false),
            ("ab", "ac", false),
            ("abc", "acb", false),
            ("a1", "b1", false),
        ] {
            let first = workload(first_parts);
            let second = workload(second_parts);
            assert_eq!(
                [first.can_replace_running(&second), second.can_replace_running(&first)],
                [is_allowed; 2],
                "{first_parts} {second_parts}"
            );
        }
        assert!(workload("p1").starts_same_resources(&workload("P1")));
        assert!(!workload("p1").starts_same_resources(&workload("p")));
    }
}
