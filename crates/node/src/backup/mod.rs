//! Backup and restore.

mod holds;

use keypact_data::Command;
use keypact_resp::Value;

pub(crate) use self::holds::{Holds, loading};
use crate::SessionId;
use crate::services::{Notice, Services};

#[derive(Default)]
pub(crate) struct Backups {}

impl Backups {
    pub(crate) fn command(&mut self, cx: &mut Services<'_>, session: SessionId, seq: u64, command: Command) {
        cx.reply(
            session,
            seq,
            Value::error("UNSUPPORTED", format!("{} is not supported", command.spec().name)),
        );
    }

    pub(crate) fn notice(&mut self, _cx: &mut Services<'_>, _notice: Notice) {}
}
