//! The tasks that `palisade guest` gives to each host over ssh.

pub(crate) mod copied;

use palisade_client::guests::{Guest, guests_of};
use palisade_core::config::Cluster;
use palisade_core::guest::StatePlace;
use palisade_guests::adoption::{self, Candidate};
use palisade_guests::copying;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::command::Failure;
use crate::hosts::{Host, Hosts, PALISADE};

/// Each is the function of [`adoption`] with this name, for several guests.
#[derive(Serialize, Deserialize)]
pub(crate) enum Task {
    Survey,
    Examine(Vec<Guest>),
    Judge(Vec<Candidate>),
    Unmark(Vec<Candidate>),
    Adopt(Vec<Guest>),
    Learn(Vec<StatePlace>),
    HandBack(Vec<Guest>),
    /// A step with the disks of a guest on DRBD.
    Copying(Box<copying::Step>),
}

impl Task {
    /// Has a host carry the task out.
    pub(crate) fn on<T: DeserializeOwned>(&self, hosts: &Hosts, host: &Host) -> Result<T, Failure> {
        let task = serde_json::to_vec(&(&host.name, self)).map_err(Failure::unreadable)?;
        let answer = hosts.run(host, &[PALISADE, "remote", "guests"], &task);
        let answer = answer.map_err(|why| Failure::failed(format!("{}: {why}", host.name)))?;
        serde_json::from_slice(&answer).map_err(Failure::unreadable)
    }

    /// Carries the task out on this host, named `me`. The result is JSON.
    pub(crate) fn carry_out(&self, me: &str) -> Result<String, String> {
        match self {
            Self::Survey => json(&adoption::survey()?),
            Self::Examine(guests) => each(guests, adoption::examine),
            Self::Judge(candidates) => json(&adoption::judge(candidates)?),
            Self::Unmark(candidates) => {
                candidates.iter().for_each(adoption::unmark);
                json(&())
            }
            Self::Adopt(guests) => each(guests, |guest| adoption::adopt(me, guest)),
            Self::Learn(places) => json(&places.iter().try_for_each(adoption::learn)?),
            Self::HandBack(guests) => each(guests, |guest| adoption::hand_back(me, guest)),
            Self::Copying(step) => step.take(),
        }
    }
}

fn each<T: Serialize>(
    guests: &[Guest],
    step: impl Fn(&Guest) -> Result<T, String>,
) -> Result<String, String> {
    let done = guests.iter().map(|guest| step(guest).map_err(|why| format!("guest {}: {why}", guest.domain)));
    json(&done.collect::<Result<Vec<T>, _>>()?)
}

fn json(value: &impl Serialize) -> Result<String, String> {
    serde_json::to_string(value).map_err(|error| error.to_string())
}

/// The guests of a configuration, on whichever hosts they may run.
pub(crate) fn configured(cluster: &Cluster) -> Vec<Guest> {
    let mut all: Vec<Guest> = cluster.hosts.iter().flat_map(|host| guests_of(cluster, host.id)).collect();
    all.sort_by(|one, other| one.domain.cmp(&other.domain));
    all.dedup();
    all
}

/// The guest with this name in libvirt, or the guest of the workload with this name.
pub(crate) fn named(cluster: &Cluster, name: &str) -> Result<Guest, Failure> {
    let all = configured(cluster);
    let found = all
        .iter()
        .find(|guest| guest.domain == name)
        .or_else(|| all.iter().find(|guest| guest.workload == name));
    found.cloned().ok_or_else(|| match all.as_slice() {
        [] => Failure::usage(format!("there is no guest `{name}`. cluster.toml has no guests")),
        all => crate::orders::unknown_name(
            "guest",
            name,
            &all.iter().map(|guest| guest.domain.clone()).collect::<Vec<_>>(),
        ),
    })
}
