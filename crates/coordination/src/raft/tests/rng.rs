//! Pins the random number generator, because a different one would change the run that every seed produces.

use rand::{Rng as _, RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::raft::rng::Rng;

#[test]
fn rng_matches_rand_chacha() {
    for seed in [0, 1, 7, 0x5eed, u64::MAX] {
        let (mut ours, mut theirs) = (Rng::new(seed), ChaCha8Rng::seed_from_u64(seed));
        for number in 0..1_000 {
            assert_eq!(ours.bits(), theirs.next_u64(), "seed {seed}, number {number}");
            assert_eq!(ours.up_to(number), theirs.random_range(0..=number), "seed {seed}, up to {number}");
        }
    }
}
