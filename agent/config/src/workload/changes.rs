//! Which changes of its parts a workload can take while it runs.

use super::Workload;
use crate::part::{Part, PartKind};

impl PartKind {
    /// Whether both start the same thing. The other settings of a database or a guest take effect while it runs.
    #[must_use]
    pub fn starts_same_resource(&self, other: &Self) -> bool {
        if let (Self::Postgres(one), Self::Postgres(other)) = (self, other) {
            return (one.version, &one.name) == (other.version, &other.name);
        }
        if let (Self::Libvirt(one), Self::Libvirt(other)) = (self, other) {
            return one.domain == other.domain;
        }
        self == other
    }
}

impl Workload {
    /// Whether both start the same things, whatever else is written of them.
    #[must_use]
    pub fn starts_same_resources(&self, other: &Self) -> bool {
        self.parts.len() == other.parts.len() && self.kept_parts(other) == self.parts.len()
    }

    /// How many parts at the beginning are the same in both.
    #[must_use]
    pub fn kept_parts(&self, other: &Self) -> usize {
        self.parts.iter().zip(&other.parts).take_while(|(one, other)| is_same(one, other)).count()
    }

    /// Whether the `running` workload can become this one. The [kept parts](Self::kept_parts) go on, the others stop, and the new ones start.
    /// Only an address may be replaced, because a changed setting of another part must not restart a service unasked.
    #[must_use]
    pub fn can_replace_running(&self, running: &Self) -> bool {
        let kept = self.kept_parts(running);
        let [old, new] = [running, self].map(|workload| -> Vec<&Part> {
            let later = workload.parts.iter().skip(kept);
            later.filter(|part| !matches!(part.kind, PartKind::Address(_))).collect()
        });
        let (fewer, more) = if old.len() < new.len() { (&old, &new) } else { (&new, &old) };
        let mut rest = more.iter();
        let only_adds_or_removes = fewer.iter().all(|part| rest.any(|other| is_same(part, other)));
        let restarts_guest = fewer.iter().any(|part| matches!(part.kind, PartKind::Libvirt(_)));
        // SAFE-13: copied data starts only with a takeover, which asks the other copies.
        let touches_data = more.iter().any(|part| part.kind.is_replicated());
        kept > 0 && only_adds_or_removes && !restarts_guest && !touches_data
    }
}

fn is_same(one: &Part, other: &Part) -> bool {
    one.kind.starts_same_resource(&other.kind)
}

#[cfg(test)]
mod tests {
    use crate::{Cluster, Workload};

    /// A letter for each part.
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
    fn a_running_workload_gains_and_loses_parts_after_its_data() {
        for (one, other, may) in [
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
            let (first, second) = (workload(one), workload(other));
            assert_eq!(
                [first.can_replace_running(&second), second.can_replace_running(&first)],
                [may; 2],
                "{one} {other}"
            );
        }
        assert!(workload("p1").starts_same_resources(&workload("P1")));
        assert!(!workload("p1").starts_same_resources(&workload("p")));
    }
}
