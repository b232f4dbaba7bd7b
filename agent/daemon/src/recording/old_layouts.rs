//! Deserialises engine snapshots and inputs that an earlier release has recorded.
//!
//! Recordings use postcard, which stores the fields of a struct in order, without their names or their
//! number. A *layout* is one version of all recorded structs. This module wraps postcard's deserialiser, and
//! uses two tables to bridge the differences from the current layout:
//!
//! - If fields were appended to a struct, only the old ones are read. The new ones get their
//!   `#[serde(default)]`.
//! - If a field was removed, its value is read and discarded.
//!
//! Fields that were inserted anywhere but at the end of a struct are not supported.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use palisade_core::persisted::SavedPowerOffs;
use palisade_proto::{HostId, Time};
use serde::Deserialize;
use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor,
};

/// The oldest layout that this program can read, which is that of the first release.
pub(super) const OLDEST_LAYOUT: u32 = 15;

/// The structs to which fields were appended, newest change first. Each entry has the first layout with the
/// new fields, the struct's name, and its number of fields before that layout.
const APPENDED_FIELDS: &[(u32, &str, usize)] = &[
    (30, "Absence", 6),
    (30, "ColdStart", 13),
    (30, "ReplicaNotice", 6),
    (30, "ExitState", 3),
    (30, "DeviceAttempt", 12),
    (30, "FencingState", 15),
    (30, "Guest", 7),
    (30, "GuestReading", 8),
    (30, "GuestStorageLoss", 3),
    (30, "Heartbeat", 38),
    (30, "LocalGuests", 8),
    (30, "LocalHealth", 13),
    (30, "LocalReplica", 25),
    (30, "LostHosts", 12),
    (30, "LocalPowerOff", 7),
    (30, "OperatorState", 4),
    (30, "Path", 3),
    (30, "PlannedDevice", 7),
    (30, "ProbeState", 2),
    (30, "QuorumState", 12),
    (30, "Reads", 10),
    (30, "PersistedState", 36),
    (30, "RecentFailures", 2),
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

/// The layout in which several fields about power-off commands were replaced by one state for each host.
pub(super) const POWER_STATES_LAYOUT: u32 = 30;

/// The fields that were removed. Each entry has the first layout without the field, the struct's name, and
/// the field's position and type. The counts in `APPENDED_FIELDS` include these fields.
///
/// `Engine` had an additional last field in layouts 26 to 29. That field needs no entry, because it is at the
/// very end of a snapshot, and can simply be left unread.
const REMOVED_FIELDS: &[(u32, &str, usize, RemovedType)] = &[
    (POWER_STATES_LAYOUT, "ColdStart", 5, RemovedType::TimeByHost),
    (POWER_STATES_LAYOUT, "FencingState", 11, RemovedType::PowerOffs),
    (30, "GuestReading", 2, RemovedType::Bool),
    (POWER_STATES_LAYOUT, "LostHosts", 1, RemovedType::TimeByHost),
    (POWER_STATES_LAYOUT, "LostHosts", 11, RemovedType::HostSet),
];

/// The type of a removed field. postcard is not self-describing, so even skipping a value requires its type.
#[derive(Clone, Copy)]
enum RemovedType {
    Bool,
    HostSet,
    TimeByHost,
    PowerOffs,
}

type PostcardError = postcard::DeserializerError<postcard::UnexpectedEnd, std::convert::Infallible>;

/// Deserialises a value that was written in the given `layout`.
pub(super) fn from_bytes<'de, T: Deserialize<'de>>(
    bytes: &'de [u8],
    layout: u32,
) -> Result<T, PostcardError> {
    let mut inner = postcard::Deserializer::from_bytes(bytes);
    T::deserialize(WithLayout { inner: &mut inner, layout })
}

/// Returns the number of fields that the struct `name` had in `layout`.
fn field_count_in(layout: u32, name: &str, current_count: usize) -> usize {
    let next_change =
        APPENDED_FIELDS.iter().rev().find(|(since, struct_name, _)| *struct_name == name && layout < *since);
    next_change.map_or(current_count, |(.., previous_count)| *previous_count)
}

/// Wraps a serde deserialiser, visitor, seed or accessor, and passes `layout` down to every nested value.
struct WithLayout<T> {
    inner: T,
    layout: u32,
}

/// Wraps the visitor of a struct, or the sequence of its fields, and skips the fields that were removed.
struct StructWithLayout<T> {
    inner: T,
    layout: u32,
    name: &'static str,
    /// The position of the next stored field.
    position: usize,
}

impl<'de, V: Visitor<'de>> Visitor<'de> for StructWithLayout<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, inner: A) -> Result<V::Value, A::Error> {
        let Self { layout, name, position, .. } = self;
        let mut fields = StructWithLayout { inner: WithLayout { inner, layout }, layout, name, position };
        let value = self.inner.visit_seq(&mut fields)?;
        fields.skip_removed_fields()?;
        Ok(value)
    }
}

impl<'de, A: SeqAccess<'de>> StructWithLayout<A> {
    fn skip_removed_fields(&mut self) -> Result<(), A::Error> {
        for (since, name, position, removed) in REMOVED_FIELDS {
            if self.layout >= *since || self.position != *position || self.name != *name {
                continue;
            }
            match removed {
                RemovedType::Bool => drop(self.inner.next_element::<bool>()?),
                RemovedType::HostSet => drop(self.inner.next_element::<BTreeSet<HostId>>()?),
                RemovedType::TimeByHost => drop(self.inner.next_element::<BTreeMap<HostId, Time>>()?),
                RemovedType::PowerOffs => drop(self.inner.next_element::<SavedPowerOffs>()?),
            }
            self.position += 1;
        }
        Ok(())
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for StructWithLayout<A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.skip_removed_fields()?;
        self.position += 1;
        self.inner.next_element_seed(seed)
    }
}

/// Implements the given methods by forwarding them unchanged. This is for values that cannot contain a
/// struct.
macro_rules! forward_primitives {
    ($($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
            self.inner.$method(visitor)
        })*
    };
}

/// Implements the given methods by forwarding them with a wrapped visitor. This is for values that may
/// contain a struct.
macro_rules! forward_containers {
    ($($method:ident($($argument:ident: $kind:ty),*))*) => {
        $(fn $method<V: Visitor<'de>>(self, $($argument: $kind,)* visitor: V) -> Result<V::Value, D::Error> {
            self.inner.$method($($argument,)* WithLayout { inner: visitor, layout: self.layout })
        })*
    };
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for WithLayout<D> {
    type Error = D::Error;

    forward_primitives! {
        deserialize_any deserialize_bool deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128 deserialize_u8
        deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128 deserialize_f32 deserialize_f64 deserialize_char deserialize_str
        deserialize_string deserialize_bytes deserialize_byte_buf deserialize_unit deserialize_identifier deserialize_ignored_any
    }

    forward_containers! {
        deserialize_option()
        deserialize_seq()
        deserialize_map()
        deserialize_tuple(len: usize)
        deserialize_unit_struct(name: &'static str)
        deserialize_newtype_struct(name: &'static str)
        deserialize_tuple_struct(name: &'static str, len: usize)
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }

    /// postcard encodes a struct like a tuple, so the struct is read as a tuple of its old length.
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        let field_count = field_count_in(self.layout, name, fields.len());
        self.inner.deserialize_tuple(
            field_count,
            StructWithLayout { inner: visitor, layout: self.layout, name, position: 0 },
        )
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for WithLayout<V> {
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
        self.inner.visit_some(WithLayout { inner, layout: self.layout })
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, inner: D) -> Result<V::Value, D::Error> {
        self.inner.visit_newtype_struct(WithLayout { inner, layout: self.layout })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, inner: A) -> Result<V::Value, A::Error> {
        self.inner.visit_seq(WithLayout { inner, layout: self.layout })
    }

    fn visit_map<A: MapAccess<'de>>(self, inner: A) -> Result<V::Value, A::Error> {
        self.inner.visit_map(WithLayout { inner, layout: self.layout })
    }

    fn visit_enum<A: EnumAccess<'de>>(self, inner: A) -> Result<V::Value, A::Error> {
        self.inner.visit_enum(WithLayout { inner, layout: self.layout })
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for WithLayout<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, inner: D) -> Result<S::Value, D::Error> {
        self.inner.deserialize(WithLayout { inner, layout: self.layout })
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for WithLayout<A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, inner: S) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_element_seed(WithLayout { inner, layout: self.layout })
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for WithLayout<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, inner: S) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_key_seed(WithLayout { inner, layout: self.layout })
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, inner: S) -> Result<S::Value, A::Error> {
        self.inner.next_value_seed(WithLayout { inner, layout: self.layout })
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, A: EnumAccess<'de>> EnumAccess<'de> for WithLayout<A> {
    type Error = A::Error;
    type Variant = WithLayout<A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, inner: S) -> Result<(S::Value, Self::Variant), A::Error> {
        let layout = self.layout;
        let (value, inner) = self.inner.variant_seed(WithLayout { inner, layout })?;
        Ok((value, WithLayout { inner, layout }))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for WithLayout<A> {
    type Error = A::Error;

    fn unit_variant(self) -> Result<(), A::Error> {
        self.inner.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, inner: S) -> Result<S::Value, A::Error> {
        self.inner.newtype_variant_seed(WithLayout { inner, layout: self.layout })
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, inner: V) -> Result<V::Value, A::Error> {
        self.inner.tuple_variant(len, WithLayout { inner, layout: self.layout })
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        inner: V,
    ) -> Result<V::Value, A::Error> {
        self.inner.struct_variant(fields, WithLayout { inner, layout: self.layout })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Serialize};

    use super::*;

    /// The count is taken from the first entry in `APPENDED_FIELDS` that is newer than the given layout. If
    /// there is no such entry, the current count applies.
    #[test]
    fn the_field_count_of_a_struct_depends_on_the_layout() {
        assert_eq!(field_count_in(15, "Heartbeat", 34), 33);
        assert_eq!(field_count_in(16, "Heartbeat", 35), 34);
        assert_eq!(field_count_in(17, "Heartbeat", 36), 35);
        assert_eq!(field_count_in(18, "Heartbeat", 36), 36);
        assert_eq!(field_count_in(15, "Peer", 6), 6);
    }

    #[test]
    fn all_kinds_of_values_pass_through_the_wrapper() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        enum Shape {
            Unit,
            Newtype(Option<u8>),
            Tuple(u8, String),
            Struct { map: BTreeMap<u8, Vec<u16>>, pair: (bool, f32) },
        }
        let map = BTreeMap::from([(1, vec![2, 3]), (4, vec![])]);
        let shapes = vec![
            Shape::Unit,
            Shape::Newtype(Some(1)),
            Shape::Newtype(None),
            Shape::Tuple(7, "x".into()),
            Shape::Struct { map, pair: (true, 0.5) },
        ];
        let bytes = postcard::to_vec(&shapes).unwrap();
        assert_eq!(from_bytes::<Vec<Shape>>(&bytes, OLDEST_LAYOUT), Ok(shapes));
    }

    #[test]
    fn an_appended_field_gets_its_default() {
        mod layout_15 {
            #[derive(serde::Serialize)]
            pub(super) struct Heartbeat(pub(super) [u8; 32], pub(super) u8);
        }
        // This stand-in has the 33 fields that `Heartbeat` had in layout 15, and one that was appended later.
        #[derive(Debug, PartialEq)]
        struct Heartbeat {
            old_fields: Vec<u8>,
            appended_field: Option<u8>,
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
                        let mut old_fields = Vec::new();
                        while old_fields.len() < 33 {
                            old_fields.extend(fields.next_element::<u8>()?);
                        }
                        Ok(Heartbeat { old_fields, appended_field: fields.next_element()? })
                    }
                }
                deserializer.deserialize_struct("Heartbeat", &["x"; 34], Fields)
            }
        }
        let bytes = postcard::to_vec(&(layout_15::Heartbeat([5; 32], 5), 9_u8)).unwrap();
        let (heartbeat, next_value) = from_bytes::<(Heartbeat, u8)>(&bytes, 15).unwrap();
        assert_eq!((heartbeat, next_value), (Heartbeat { old_fields: vec![5; 33], appended_field: None }, 9));
    }
}
