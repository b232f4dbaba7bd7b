//! When the writes on a standby's disk that its primary lacks may be discarded.

use super::resource::DrbdResource;

/// SAFE-14: none of these writes was acknowledged, or an operator has given them up.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DiscardableWrites(());

impl DiscardableWrites {
    /// `is_rebuild_ordered`: an operator has ordered a new copy. `None`: the writes must stay.
    pub(super) fn check(
        is_rebuilt: bool,
        has_acknowledged: impl FnOnce() -> Result<bool, String>,
    ) -> Result<Option<Self>, String> {
        Ok((is_rebuilt || !has_acknowledged()?).then_some(Self(())))
    }

    /// Connects so that the primary's blocks replace those that differ, or `all` blocks.
    pub(super) fn discard(self, resource: &DrbdResource, all: bool) -> Result<(), String> {
        // It may not be connected.
        drop(resource.run_drbdadm(&["disconnect"]));
        if all {
            resource.run_drbdadm(&["invalidate"])?;
        }
        resource.run_drbdadm(&["connect", "--discard-my-data"]).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_14_acknowledged_writes_are_discarded_only_for_an_operator() {
        for (is_rebuilt, has_acknowledged, may_discard) in [
            (false, Ok(false), Some(true)),
            (false, Ok(true), Some(false)),
            (true, Ok(true), Some(true)),
            (false, Err("drbdadm has failed".to_owned()), None),
        ] {
            let checked = DiscardableWrites::check(is_rebuilt, || has_acknowledged);
            assert_eq!(checked.ok().map(|writes| writes.is_some()), may_discard);
        }
    }
}
