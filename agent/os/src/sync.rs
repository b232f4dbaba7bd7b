//! Locking that ignores poisoning.
//!
//! Release builds abort on a panic, so a mutex can only be poisoned in a development build. There, the
//! first panic is the one worth reporting, and the other threads carry on with the data as it is.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

/// Locks `mutex`, even if another thread panicked while holding it.
pub fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Releases `guard`, blocks until `condvar` is notified, and locks the mutex again. Like
/// [`Condvar::wait`], this can wake up spuriously.
pub fn wait<'a, T>(condvar: &Condvar, guard: MutexGuard<'a, T>) -> MutexGuard<'a, T> {
    condvar.wait(guard).unwrap_or_else(PoisonError::into_inner)
}

/// Consumes `mutex` and returns its data, even if a thread panicked while holding it.
pub fn into_inner<T>(mutex: Mutex<T>) -> T {
    mutex.into_inner().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_poisoned_mutex_keeps_its_data() {
        let mutex = Mutex::new(1);
        let result = std::panic::catch_unwind(|| {
            let mut value = lock(&mutex);
            *value = 2;
            panic!("poison the mutex");
        });
        assert!(result.is_err() && mutex.is_poisoned());
        assert_eq!(*lock(&mutex), 2);
        assert_eq!(into_inner(mutex), 2);
    }
}
