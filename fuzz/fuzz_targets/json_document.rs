//! Any bytes as a JSON document. What is accepted must be printed as text that gives the same document again.

#![no_main]

use keypact_data::internal::values::normalize_json;

libfuzzer_sys::fuzz_target!(|text: &[u8]| {
    if let Some(printed) = normalize_json(text) {
        assert_eq!(normalize_json(&printed), Some(printed));
    }
});
