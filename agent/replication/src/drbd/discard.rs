//! Guards the discarding of writes that a standby has and its primary lacks.
//!
//! DRBD refuses to connect two disks that have diverged until one side gives up its changes. The only way to
//! do that here is through a [`DiscardableWrites`] value, which only a successful check creates.

use super::resource::DrbdResource;

/// Proof that the standby's own writes may be discarded without destroying needed data (SAFE-14): either none
/// of them was acknowledged to a client, or an operator has given them up.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DiscardableWrites(());

impl DiscardableWrites {
    /// Returns `None` if the writes must be kept. `has_acknowledged_writes` is called only if no operator has
    /// ordered a rebuild.
    pub(super) fn check(
        is_rebuild_ordered: bool,
        has_acknowledged_writes: impl FnOnce() -> Result<bool, String>,
    ) -> Result<Option<Self>, String> {
        if is_rebuild_ordered || !has_acknowledged_writes()? { Ok(Some(Self(()))) } else { Ok(None) }
    }

    /// Reconnects so that the primary's blocks replace those that differ. With `is_full_resync`, they replace
    /// every block.
    pub(super) fn discard(self, resource: &DrbdResource, is_full_resync: bool) -> Result<(), String> {
        // This fails harmlessly if the resource is already disconnected.
        drop(resource.run_drbdadm(&["disconnect"]));
        if is_full_resync {
            resource.run_drbdadm(&["invalidate"])?;
        }
        resource.run_drbdadm(&["connect", "--discard-my-data"]).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_14_acknowledged_writes_are_discarded_only_on_an_operators_order() {
        for (is_rebuild_ordered, has_acknowledged_writes, may_discard) in [
            (false, Ok(false), Some(true)),
            (false, Ok(true), Some(false)),
            (true, Ok(true), Some(true)),
            (false, Err("drbdadm has failed".to_owned()), None),
        ] {
            let result = DiscardableWrites::check(is_rebuild_ordered, || has_acknowledged_writes);
            assert_eq!(result.ok().map(|writes| writes.is_some()), may_discard);
        }
    }
}
