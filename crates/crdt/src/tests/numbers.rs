//! Decimals and estimates.

extern crate std;

use std::string::ToString;

use proptest::prelude::*;

use crate::{Decimal, HyperLogLog, Lattice};

proptest! {
    #[test]
    fn a_term_can_be_taken_out_of_a_sum(a in any::<f64>(), b in any::<f64>()) {
        let [x, y] = [a, b].map(|float| Decimal::from_f64(float).unwrap());
        prop_assert_eq!(Some(x.cmp(&y)), a.partial_cmp(&b));
        prop_assert_eq!((x + &y - &y).to_f64(), a);
    }
}

#[test]
fn decimals_have_one_text() {
    for (text, shown) in [("-0.0", "0"), ("0100", "100"), ("-0.0250", "-0.025")] {
        assert_eq!(Decimal::parse(text).unwrap().to_string(), shown);
    }
    for text in ["", "-", "1.", ".5", "1e3", "1_0", "+1", "inf", "1.-2"] {
        assert_eq!(Decimal::parse(text), None, "{text}");
    }
}

#[test]
fn merged_sketches_count_shared_elements_once() {
    let [mut ours, theirs] = [0..20_000_u32, 10_000..30_000].map(|elements| {
        let mut sketch = HyperLogLog::default();
        elements.for_each(|element| drop(sketch.add(&element.to_le_bytes())));
        sketch
    });
    ours.merge(theirs);
    assert!(ours.count().abs_diff(30_000) < 750, "three standard errors");
    assert_eq!(HyperLogLog::default().count(), 0);
}
