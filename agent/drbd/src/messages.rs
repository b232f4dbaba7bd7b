//! Classifies the errors of `drbdadm` and `drbdsetup`, so that other crates do not depend on their wording.

/// Whether `drbdadm` has failed because this host's configuration has no resources.
#[must_use]
pub fn is_config_empty(error: &str) -> bool {
    error.contains("no resources defined")
}

/// Whether `drbdsetup` has printed the code of the error "Device is held open by someone".
#[must_use]
pub fn is_device_in_use(error: &str) -> bool {
    error.contains("(-12)")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_told_apart() {
        for (error, is_empty, is_in_use) in [
            ("no resources defined!", true, false),
            ("0: State change failed: (-12) Device is held open by someone", false, true),
            ("0: State change failed: (-2) Need access to UpToDate data", false, false),
        ] {
            assert_eq!(is_config_empty(error), is_empty, "{error}");
            assert_eq!(is_device_in_use(error), is_in_use, "{error}");
        }
    }
}
