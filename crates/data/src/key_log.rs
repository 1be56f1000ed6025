//! A bounded list of the keys that changed, or that scripts read, for client-side caches. It is local to one replica.

/// Beyond either limit, the log only says that anything may be affected.
pub(crate) const KEYS_MAX: usize = 65_536;
const BYTES_MAX: usize = 4 << 20;

/// What a [`KeyLog`] covers besides its keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Extent {
    /// Nothing.
    #[default]
    Listed,
    /// A flush came before them.
    Flushed,
    /// Any key; none is listed.
    Unknown,
}

/// Keys in order of occurrence. A key may repeat.
#[derive(Clone, Debug, Default)]
pub struct KeyLog {
    /// Each with the number of the entry or request that caused it, if a command did.
    pub keys: Vec<(Option<u64>, Vec<u8>)>,
    /// What else is affected.
    pub extent: Extent,
    /// The cause of the keys that are recorded next.
    pub(crate) cause: Option<u64>,
    bytes: usize,
}

impl KeyLog {
    pub(crate) fn record(&mut self, key: &[u8]) {
        let is_repeat = self.keys.last().is_some_and(|(cause, last)| *cause == self.cause && last == key);
        if is_repeat || self.extent == Extent::Unknown {
            return;
        }
        self.bytes += key.len();
        if self.keys.len() >= KEYS_MAX || self.bytes > BYTES_MAX {
            return self.widen(Extent::Unknown);
        }
        self.keys.push((self.cause, key.to_vec()));
    }

    /// Replaces the keys so far by an extent that includes them.
    pub(crate) fn widen(&mut self, extent: Extent) {
        assert!(extent != Extent::Listed, "dropped keys stay covered");
        *self = KeyLog { extent, cause: self.cause, ..KeyLog::default() };
    }
}

/// A store's log of changed keys, which is off by default.
#[derive(Clone, Debug, Default)]
pub struct ChangedKeys(Option<Box<KeyLog>>);

impl ChangedKeys {
    /// Starts with an empty log, or stops.
    pub fn set_enabled(&mut self, is_enabled: bool) {
        self.0 = is_enabled.then(Box::default);
    }

    /// The changes since the last call. If the log was off, they are unknown, and it is turned on.
    pub fn take(&mut self) -> KeyLog {
        let unknown = || Box::new(KeyLog { extent: Extent::Unknown, ..KeyLog::default() });
        core::mem::take(&mut **self.0.get_or_insert_with(unknown))
    }

    /// Names the cause of the following changes.
    #[inline]
    pub fn attribute(&mut self, cause: Option<u64>) {
        if let Some(log) = &mut self.0 {
            log.cause = cause;
        }
    }

    #[inline]
    pub(crate) fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    #[inline]
    pub(crate) fn record(&mut self, key: &[u8]) {
        if let Some(log) = &mut self.0 {
            log.record(key);
        }
    }

    pub(crate) fn widen(&mut self, extent: Extent) {
        if let Some(log) = &mut self.0 {
            log.widen(extent);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_that_overflows_or_was_off_covers_every_key() {
        let mut changed = ChangedKeys::default();
        changed.record(b"unlogged");
        assert_eq!(changed.take().extent, Extent::Unknown);
        [b"a", b"a", b"b"].into_iter().for_each(|key| changed.record(key));
        assert_eq!(changed.take().keys, [(None, b"a".to_vec()), (None, b"b".to_vec())]);
        changed.record(&vec![0; BYTES_MAX + 1]);
        changed.record(b"later");
        let log = changed.take();
        assert_eq!((log.extent, log.keys.len()), (Extent::Unknown, 0));
        assert_eq!(changed.take().extent, Extent::Listed);
    }
}
