//! The feed in a snapshot: one section for its state, then one for each segment of each log.
//!
//! ```text
//! state     version, limit, prepared transactions, the log's header, the archives' headers
//! segment   key: the archive's group u64 (0 for the own log), whether it is sealed u8; value: its records
//! ```

use bytes::Bytes;
use keypact_protocol::GroupId;

use super::archive::Archive;
use super::log::Log;
use super::record::{put_id, take_id};
use super::{Feed, FeedState, Setting};
use crate::containers::u64_at;
use crate::disk::Block;
use crate::integer::{put_number, take_number};

/// The number of the snapshot's section.
pub(crate) const NUMBER: u64 = 12;

const OWN: GroupId = GroupId(0);

impl Feed {
    /// The key and the value of each section. Sealed segments are shared.
    pub(crate) fn sections(&self) -> Vec<(Vec<u8>, Block)> {
        let Some(FeedState { log, prepared, archives }) = self.state.as_deref() else { return Vec::new() };
        let mut out = Vec::new();
        let numbers = [self.setting.version, self.setting.limit_bytes, prepared.len() as u64];
        numbers.into_iter().for_each(|number| put_number(&mut out, number));
        for (id, (position, time_ms)) in prepared {
            put_id(&mut out, *id);
            put_number(&mut out, *position);
            put_number(&mut out, *time_ms);
        }
        log.encode_header(&mut out);
        for (group, Archive { log, newer_bytes, incomplete }) in &archives.by_group {
            [group.0, *newer_bytes, incomplete.len() as u64]
                .into_iter()
                .for_each(|it| put_number(&mut out, it));
            out.extend_from_slice(incomplete);
            log.encode_header(&mut out);
        }
        let mut sections = vec![(Vec::new(), Bytes::from(out).into())];
        for (group, log) in archives.by_group.iter().map(|(group, it)| (*group, &it.log)).chain([(OWN, log)])
        {
            let key = |is_sealed: bool| [&group.0.to_be_bytes()[..], &[is_sealed.into()]].concat();
            sections.extend(log.segments().map(|(bytes, is_sealed)| (key(is_sealed), bytes)));
        }
        sections
    }

    /// Takes the next section. `None` if it is malformed.
    pub(crate) fn load(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        let Some(is_sealed) = key.last().map(|flag| *flag == 1) else { return self.load_state(value) };
        let FeedState { log, archives, .. } = self.state.as_deref_mut()?;
        let group = GroupId(u64_at(key, 0));
        let log = if group == OWN { log } else { &mut archives.by_group.get_mut(&group)?.log };
        let is_whole = log.append_encoded(value, is_sealed, &self.stream) == value.len();
        // The open segment of the own log comes last.
        if group == OWN && !is_sealed {
            archives.recount();
        }
        is_whole.then_some(())
    }

    fn load_state(&mut self, mut bytes: &[u8]) -> Option<()> {
        let bytes = &mut bytes;
        self.setting = Setting { version: take_number(bytes)?, limit_bytes: take_number(bytes)? };
        let mut state = FeedState::default();
        for _ in 0..take_number(bytes)? {
            state.prepared.insert(take_id(bytes)?, (take_number(bytes)?, take_number(bytes)?));
        }
        state.log = Log::decode_header(bytes)?;
        while !bytes.is_empty() {
            let group = take_number(bytes)?;
            let newer_bytes = take_number(bytes)?;
            let length = take_number(bytes)?;
            let incomplete = bytes.split_off(..length as usize)?.to_vec();
            let archive = Archive { log: Log::decode_header(bytes)?, newer_bytes, incomplete };
            state.archives.by_group.insert(GroupId(group), archive);
        }
        self.state = Some(Box::new(state));
        Some(())
    }
}
