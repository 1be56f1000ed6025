//! Any bytes as a manifest, and as the commands of an append-only file. Every key that they leave must decode.

#![no_main]

use keypact_data::rdb::aof::{Commands, Replay, parse_manifest};
use keypact_data::rdb::decode::read_payload;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let _ = parse_manifest(bytes);
    let (mut source, mut replay) = (bytes, Replay::new(1_700_000_000_000));
    let mut commands = Commands::new(&mut source, 0);
    while let Ok(Some(command)) = commands.next_command() {
        replay.preview(command.clone());
        if replay.apply(command).is_err() {
            break;
        }
    }
    assert!(commands.incomplete_bytes() <= bytes.len() as u64);
    for payload in replay.keys().filter_map(|key| key.payload.ok()) {
        read_payload(&mut &payload[..], &mut |_| Ok(())).expect("a replayed key decodes");
    }
});
