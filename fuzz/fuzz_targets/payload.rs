//! Any bytes, with a correct checksum, as the payload of `RESTORE` and `FUNCTION RESTORE`. What is restored must survive another round.

#![no_main]

use keypact_data::rdb::{crc64_update, decode, read_libraries};
use keypact_data::{Command, Partition};
use keypact_resp::Value;

/// The `DUMP` of the restored key.
fn restore(payload: &[u8], is_revised: bool) -> Option<Value> {
    let mut command = Command::from_parts(&[b"RESTORE", b"k", b"0", payload]).expect("a command");
    if is_revised {
        command.revise();
    } else {
        command.normalize();
    }
    let mut partition = Partition::new([0; 16]);
    partition.apply(1, 1, 0, &command).is_ok().then_some(())?;
    partition.assert_invariants();
    let mut dump = Command::from_parts(&[b"DUMP", b"k"]).expect("a command");
    dump.revise();
    Some(partition.read(1, &dump))
}

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let payload = [bytes, &crc64_update(0, bytes).to_le_bytes()].concat();
    let _ = read_libraries(&payload);
    let _ = decode::read_payload(&mut &payload[..], &mut |_| Ok(()));
    for is_revised in [false, true] {
        if let Some(Value::Bulk(dump)) = restore(&payload, is_revised) {
            assert_eq!(restore(&dump, true), Some(Value::Bulk(dump)));
        }
    }
});
