//! Reads what an earlier layout wrote. A struct of the core that has grown since lacks its last fields there: they get their defaults
//! (`#[serde(default)]`). A field that has been removed since is read and dropped. A field that is added elsewhere cannot be read.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use palisade_core::persisted::SavedPowerOffs;
use palisade_proto::{HostId, Time};
use serde::Deserialize;
use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor,
};

/// The oldest layout that this program reads: that of the first release.
pub(super) const OLDEST_LAYOUT: u32 = 15;

/// Which struct had more fields from which layout on, and how many it had before. The newest growth of a struct comes first.
const GROWN: &[(u32, &str, usize)] = &[
    (30, "Absence", 6),
    (30, "ColdStart", 13),
    (30, "ReplicaNotice", 6),
    (30, "ExitState", 3),
    (30, "DeviceAttempt", 12),
    (30, "FencingState", 15),
    (30, "GuestReading", 8),
    (30, "GuestStorageLoss", 3),
    (30, "Heartbeat", 38),
    (30, "LocalReplica", 25),
    (30, "LostHosts", 12),
    (30, "LocalPowerOff", 7),
    (30, "PlannedDevice", 7),
    (30, "QuorumState", 12),
    (30, "Reads", 10),
    (30, "PersistedState", 36),
    (30, "ServiceState", 3),
    (30, "WorkloadTable", 17),
    (29, "Absence", 5),
    (29, "FencingState", 13),
    (29, "InFlightOrder", 6),
    (29, "Guest", 6),
    (29, "GuestReading", 6),
    (29, "LocalGuests", 7),
    (29, "LostHosts", 10),
    (29, "PendingPowerOffs", 2),
    (29, "SavedPowerOffs", 4),
    (29, "LocalHealth", 12),
    (29, "LocalPowerOff", 6),
    (29, "Peer", 9),
    (29, "PersistedState", 32),
    (29, "WatchdogState", 10),
    (28, "AdminOrders", 4),
    (28, "AdminState", 5),
    (28, "LostHosts", 9),
    (28, "QuorumState", 11),
    (28, "PersistedState", 30),
    (28, "WatchdogState", 5),
    (28, "WitnessLink", 6),
    (27, "WatchdogState", 4),
    (26, "ColdStart", 11),
    (26, "ExitState", 2),
    (26, "DeviceAttempt", 10),
    (26, "FencingState", 11),
    (26, "InFlightOrder", 5),
    (26, "Guest", 5),
    (26, "Heartbeat", 37),
    (26, "Peer", 7),
    (26, "FencePlan", 5),
    (26, "PlannedDevice", 4),
    (26, "QuorumState", 10),
    (26, "ReadBack", 5),
    (26, "Reads", 5),
    (26, "PersistedState", 27),
    (26, "WorkloadTable", 14),
    (25, "OperatorState", 3),
    (25, "QuorumState", 9),
    (25, "PersistedState", 24),
    (24, "ReplicaNotice", 5),
    (24, "Heartbeat", 36),
    (24, "LocalReplica", 23),
    (24, "WorkloadTable", 13),
    (23, "Reads", 4),
    (23, "WorkloadTable", 11),
    (22, "LocalReplica", 21),
    (21, "AlarmSet", 1),
    (20, "OperatorState", 2),
    (20, "PersistedState", 22),
    (19, "SyncSet", 5),
    (19, "LocalReplica", 20),
    (18, "WorkloadTable", 10),
    (18, "Heartbeat", 35),
    (18, "PersistedState", 21),
    (17, "WorkloadTable", 7),
    (17, "LocalHealth", 11),
    (17, "Heartbeat", 34),
    (17, "PersistedState", 20),
    (17, "ColdStart", 10),
    (17, "Peer", 6),
    (16, "Heartbeat", 33),
    (16, "PersistedState", 19),
    (16, "LostHosts", 8),
    (16, "WorkloadTable", 6),
    (16, "LocalHealth", 10),
    (16, "HeartbeatSender", 3),
    (16, "Path", 2),
    (16, "PlannedDevice", 3),
];

/// The first layout in which the engine has one power state for each host.
pub(super) const POWER_STATES_LAYOUT: u32 = 30;

/// From which layout on a struct lacks a field, the position that the field had, and its type. `GROWN` counts these fields too. The last
/// field of `Engine` in layouts 26 to 29 needs no entry, because nothing follows it.
const REMOVED: &[(u32, &str, usize, RemovedType)] = &[
    (POWER_STATES_LAYOUT, "ColdStart", 5, RemovedType::TimeOfEachHost),
    (POWER_STATES_LAYOUT, "FencingState", 11, RemovedType::OffsUnderWay),
    (30, "GuestReading", 2, RemovedType::Flag),
    (POWER_STATES_LAYOUT, "LostHosts", 1, RemovedType::TimeOfEachHost),
    (POWER_STATES_LAYOUT, "LostHosts", 11, RemovedType::Hosts),
];

/// postcard does not describe its values, so even skipping one needs its type.
#[derive(Clone, Copy)]
enum RemovedType {
    Flag,
    Hosts,
    TimeOfEachHost,
    OffsUnderWay,
}

/// Takes a value out of postcard's bytes as `layout` wrote them.
pub(super) fn from_bytes<'de, T: Deserialize<'de>>(bytes: &'de [u8], layout: u32) -> postcard::Result<T> {
    let mut inner = postcard::Deserializer::from_bytes(bytes);
    T::deserialize(Old { inner: &mut inner, layout })
}

/// How many fields a struct had in `layout`.
fn fields_in(layout: u32, name: &str, today: usize) -> usize {
    let before = GROWN.iter().rev().find(|(since, grown, _)| *grown == name && layout < *since);
    before.map_or(today, |(.., fields)| *fields)
}

/// Anything of serde's, on its way through an earlier layout.
struct Old<T> {
    inner: T,
    layout: u32,
}

/// The visitor of a struct in an earlier layout, or the sequence of its fields.
struct OldStruct<T> {
    inner: T,
    layout: u32,
    name: &'static str,
    /// The position of the next stored field.
    position: usize,
}

impl<'de, V: Visitor<'de>> Visitor<'de> for OldStruct<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, inner: A) -> Result<V::Value, A::Error> {
        let Self { layout, name, position, .. } = self;
        let mut fields = OldStruct { inner: Old { inner, layout }, layout, name, position };
        let value = self.inner.visit_seq(&mut fields)?;
        fields.skip_removed_fields()?;
        Ok(value)
    }
}

impl<'de, A: SeqAccess<'de>> OldStruct<A> {
    fn skip_removed_fields(&mut self) -> Result<(), A::Error> {
        for (since, name, position, removed) in REMOVED {
            if self.layout >= *since || self.position != *position || self.name != *name {
                continue;
            }
            match removed {
                RemovedType::Flag => drop(self.inner.next_element::<bool>()?),
                RemovedType::Hosts => drop(self.inner.next_element::<BTreeSet<HostId>>()?),
                RemovedType::TimeOfEachHost => drop(self.inner.next_element::<BTreeMap<HostId, Time>>()?),
                RemovedType::OffsUnderWay => drop(self.inner.next_element::<SavedPowerOffs>()?),
            }
            self.position += 1;
        }
        Ok(())
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for OldStruct<A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.skip_removed_fields()?;
        self.position += 1;
        self.inner.next_element_seed(seed)
    }
}

/// Methods for values that cannot contain a struct.
macro_rules! plain {
    ($($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
            self.inner.$method(visitor)
        })*
    };
}

/// Methods for values that may contain one.
macro_rules! holding {
    ($($method:ident($($argument:ident: $kind:ty),*))*) => {
        $(fn $method<V: Visitor<'de>>(self, $($argument: $kind,)* visitor: V) -> Result<V::Value, D::Error> {
            self.inner.$method($($argument,)* Old { inner: visitor, layout: self.layout })
        })*
    };
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Old<D> {
    type Error = D::Error;

    plain! {
        deserialize_any deserialize_bool deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128 deserialize_u8
        deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128 deserialize_f32 deserialize_f64 deserialize_char deserialize_str
        deserialize_string deserialize_bytes deserialize_byte_buf deserialize_unit deserialize_identifier deserialize_ignored_any
    }

    holding! {
        deserialize_option()
        deserialize_seq()
        deserialize_map()
        deserialize_tuple(len: usize)
        deserialize_unit_struct(name: &'static str)
        deserialize_newtype_struct(name: &'static str)
        deserialize_tuple_struct(name: &'static str, len: usize)
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }

    /// In postcard a struct is its fields, one after the other.
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        let fields = fields_in(self.layout, name, fields.len());
        self.inner
            .deserialize_tuple(fields, OldStruct { inner: visitor, layout: self.layout, name, position: 0 })
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Old<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    fn visit_unit<E: Error>(self) -> Result<V::Value, E> {
        self.inner.visit_unit()
    }

    fn visit_none<E: Error>(self) -> Result<V::Value, E> {
        self.inner.visit_none()
    }

    fn visit_some<D: Deserializer<'de>>(self, inner: D) -> Result<V::Value, D::Error> {
        self.inner.visit_some(Old { inner, layout: self.layout })
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, inner: D) -> Result<V::Value, D::Error> {
        self.inner.visit_newtype_struct(Old { inner, layout: self.layout })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, inner: A) -> Result<V::Value, A::Error> {
        self.inner.visit_seq(Old { inner, layout: self.layout })
    }

    fn visit_map<A: MapAccess<'de>>(self, inner: A) -> Result<V::Value, A::Error> {
        self.inner.visit_map(Old { inner, layout: self.layout })
    }

    fn visit_enum<A: EnumAccess<'de>>(self, inner: A) -> Result<V::Value, A::Error> {
        self.inner.visit_enum(Old { inner, layout: self.layout })
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Old<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, inner: D) -> Result<S::Value, D::Error> {
        self.inner.deserialize(Old { inner, layout: self.layout })
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Old<A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, inner: S) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_element_seed(Old { inner, layout: self.layout })
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Old<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, inner: S) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_key_seed(Old { inner, layout: self.layout })
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, inner: S) -> Result<S::Value, A::Error> {
        self.inner.next_value_seed(Old { inner, layout: self.layout })
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, A: EnumAccess<'de>> EnumAccess<'de> for Old<A> {
    type Error = A::Error;
    type Variant = Old<A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, inner: S) -> Result<(S::Value, Self::Variant), A::Error> {
        let layout = self.layout;
        let (value, inner) = self.inner.variant_seed(Old { inner, layout })?;
        Ok((value, Old { inner, layout }))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for Old<A> {
    type Error = A::Error;

    fn unit_variant(self) -> Result<(), A::Error> {
        self.inner.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, inner: S) -> Result<S::Value, A::Error> {
        self.inner.newtype_variant_seed(Old { inner, layout: self.layout })
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, inner: V) -> Result<V::Value, A::Error> {
        self.inner.tuple_variant(len, Old { inner, layout: self.layout })
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        inner: V,
    ) -> Result<V::Value, A::Error> {
        self.inner.struct_variant(fields, Old { inner, layout: self.layout })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Serialize};

    use super::*;

    /// Each entry of `GROWN` is a struct of the core that has more fields than before.
    #[test]
    fn a_struct_has_as_many_fields_as_its_layout() {
        assert_eq!(fields_in(15, "Heartbeat", 34), 33);
        assert_eq!(fields_in(16, "Heartbeat", 35), 34);
        assert_eq!(fields_in(17, "Heartbeat", 36), 35);
        assert_eq!(fields_in(18, "Heartbeat", 36), 36);
        assert_eq!(fields_in(15, "Peer", 6), 6);
    }

    #[test]
    fn every_form_of_value_reads_through() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        enum Form {
            Unit,
            New(Option<u8>),
            Tuple(u8, String),
            Struct { map: BTreeMap<u8, Vec<u16>>, pair: (bool, f32) },
        }
        let map = BTreeMap::from([(1, vec![2, 3]), (4, vec![])]);
        let forms = vec![
            Form::Unit,
            Form::New(Some(1)),
            Form::New(None),
            Form::Tuple(7, "x".into()),
            Form::Struct { map, pair: (true, 0.5) },
        ];
        let bytes = postcard::to_allocvec(&forms).unwrap();
        assert_eq!(from_bytes::<Vec<Form>>(&bytes, OLDEST_LAYOUT), Ok(forms));
    }

    #[test]
    fn a_field_that_came_later_gets_its_default() {
        mod then {
            #[derive(serde::Serialize)]
            pub(super) struct Heartbeat(pub(super) [u8; 32], pub(super) u8);
        }
        // As many as it had, then one that is new.
        #[derive(Debug, PartialEq)]
        struct Heartbeat {
            had: Vec<u8>,
            new: Option<u8>,
        }
        impl<'de> Deserialize<'de> for Heartbeat {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                struct Fields;
                impl<'de> Visitor<'de> for Fields {
                    type Value = Heartbeat;
                    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                        f.write_str("fields")
                    }
                    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<Heartbeat, A::Error> {
                        let mut had = Vec::new();
                        while had.len() < 33 {
                            had.extend(fields.next_element::<u8>()?);
                        }
                        Ok(Heartbeat { had, new: fields.next_element()? })
                    }
                }
                deserializer.deserialize_struct("Heartbeat", &["x"; 34], Fields)
            }
        }
        let bytes = postcard::to_allocvec(&(then::Heartbeat([5; 32], 5), 9_u8)).unwrap();
        let (read, after) = from_bytes::<(Heartbeat, u8)>(&bytes, 15).unwrap();
        assert_eq!((read, after), (Heartbeat { had: vec![5; 33], new: None }, 9));
    }
}
