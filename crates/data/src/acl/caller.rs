//! The restrictions under which a script runs.

use bytes::Buf;
use keypact_resp::ErrorReply;

use super::Permissions;
use crate::command::parts::Caller;
use crate::table::Growth;

/// The reply to a write while a node is short of disk space.
pub const DISK_FULL: ErrorReply = ErrorReply::fixed(
    "DISKFULL",
    "a node's disk is nearly full, so writes are refused until space is freed; nothing was applied",
);

/// The ids of a client's node and session.
pub type Origin = (u64, u64);

/// Where a caller has its [`DiskRule`].
const DISK_RULE_OFFSET: usize = 16;

/// What a script may write, given the space on its partition's disks.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum DiskRule {
    #[default]
    Anything = 0,
    Nothing = 1,
    /// What [drains](crate::script::drain) a queue. An earlier release takes this for `Nothing`.
    Draining = 2,
}

impl Caller {
    /// With `is_disk_full`, the script's writes fail with [`DISK_FULL`].
    pub fn new((node, session): Origin, permissions: &Permissions, is_disk_full: bool) -> Caller {
        Caller(
            [&node.to_le_bytes()[..], &session.to_le_bytes(), &[is_disk_full.into()], &permissions.encode()]
                .concat(),
            None,
        )
    }

    /// Lets a script commit on a full disk if it drains a queue.
    #[doc(hidden)]
    #[must_use]
    pub fn draining(mut self) -> Caller {
        self.0[DISK_RULE_OFFSET] = DiskRule::Draining as u8;
        self
    }

    /// Adds the user's name, which stays at the client's node.
    #[doc(hidden)]
    #[must_use]
    pub fn named(self, user: &[u8]) -> Caller {
        Caller(self.0, Some(user.to_vec()))
    }
}

impl crate::Command {
    /// What it can add to the data.
    #[doc(hidden)]
    pub fn growth(&self) -> Growth {
        (self.spec().growth)(self.arguments())
    }

    /// The permissions that [`crate::Command::set_caller`] has given it.
    #[doc(hidden)]
    pub fn caller_permissions(&self) -> Option<Permissions> {
        self.caller().map(|caller| Restrictions::decode(&caller.0).permissions)
    }

    /// The name that [`Caller::named`] has given its caller.
    #[doc(hidden)]
    pub fn caller_name(&self) -> Option<&[u8]> {
        self.caller()?.1.as_deref()
    }
}

/// A decoded [`Caller`].
#[derive(Default)]
pub(crate) struct Restrictions {
    pub(crate) origin: Origin,
    pub(crate) permissions: Permissions,
    pub(crate) disk_rule: DiskRule,
}

impl Restrictions {
    /// What cannot be decoded allows nothing.
    pub(crate) fn decode(caller: &[u8]) -> Restrictions {
        let Some((mut header, rules)) = caller.split_at_checked(17) else { return Restrictions::default() };
        Restrictions {
            origin: (header.get_u64_le(), header.get_u64_le()),
            disk_rule: match header.get_u8() {
                0 => DiskRule::Anything,
                2 => DiskRule::Draining,
                _ => DiskRule::Nothing,
            },
            permissions: Permissions::decode(rules).unwrap_or_default(),
        }
    }
}
