//! Randomness from the operating system: secrets, nonces, seeds, jitter.

/// `N` unpredictable bytes, except in the process that counts instructions.
///
/// # Panics
/// If the operating system has none to give; nothing safe can be done then.
pub(crate) fn bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    fill(&mut bytes);
    bytes
}

/// The same for any length.
pub(super) fn fill(bytes: &mut [u8]) {
    if super::synthetic::is_on() {
        super::synthetic::fill(bytes);
    } else {
        getrandom::fill(bytes).expect("the operating system provides random bytes");
    }
}

/// 64 random bits.
pub(crate) fn number() -> u64 {
    u64::from_le_bytes(bytes())
}
