//! Finds the changes of a source that no keyspace event reports, by comparing two readings of its statistics and settings.

use std::io;

use super::setting::{NAME, publishes_all};
use crate::indexes::logged::Logged;
use crate::link::{Link, Pipeline, info_field, item, items, text};

/// They change when the source restarts, is replaced behind its address, or may load another server's data.
const IDENTITY: [&str; 5] = ["run_id", "role", "master_host", "master_port", "master_link_status"];
/// Commands that change many keys without an event, or hide that such a command ran.
const BULK_COMMANDS: [&str; 7] =
    ["flushall", "flushdb", "swapdb", "sflush", "trimslots", "cluster|flushslot", "config|resetstat"];
/// Commands that can do so too, but mostly do not.
const ADMIN_COMMANDS: [&str; 3] = ["debug", "replicaof", "slaveof"];
/// Commands that change a consumer group without an event.
const GROUP_COMMANDS: [&str; 6] = ["xreadgroup", "xack", "xackdel", "xnack", "xclaim", "xautoclaim"];

/// Why events may be missing, from the surest cause to the least.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Gap {
    TurnedOff,
    Replaced,
    /// Nothing looks wrong now, but the events may have been off between the readings.
    Reconfigured,
    /// Before Redis 7.0, a monitor's `CONFIG GET` looks like a `CONFIG SET`. This is too common for more than one last copy.
    Unsure,
}

impl Gap {
    pub(super) fn reason(self) -> &'static str {
        match self {
            Gap::TurnedOff => "the source's notify-keyspace-events was changed",
            Gap::Replaced => "the source may have flushed or replaced its keys",
            Gap::Reconfigured | Gap::Unsure => "the source was reconfigured, which may have hidden changes",
        }
    }
}

pub(super) struct Reading {
    info: String,
    /// `None` if the user may not read the setting.
    flags: Option<String>,
}

impl Reading {
    /// The source runs the commands without interruption, since they arrive together.
    pub(super) fn read(source: &mut Link) -> io::Result<Reading> {
        let mut commands = Pipeline::default();
        commands.push(&[b"CONFIG", b"GET", NAME]);
        for section in ["default", "replication", "commandstats"] {
            commands.push(&[b"INFO", section.as_bytes()]);
        }
        let replies = source.exchange(&commands)?;
        let flags = (items(&replies[0]).len() == 2).then(|| text(item(&replies[0], 1)));
        Ok(Reading { info: replies[1..].iter().map(text).collect(), flags })
    }

    pub(super) fn has_statistics(&self) -> bool {
        self.info.contains("cmdstat_")
    }

    pub(super) fn has_setting(&self) -> bool {
        self.flags.is_some()
    }

    pub(super) fn is_replica(&self) -> bool {
        info_field(&self.info, "role") == Some("slave")
    }

    fn statistics(&self, command: &str) -> Option<&str> {
        info_field(&self.info, &format!("cmdstat_{command}"))
    }

    fn calls(&self, command: &str) -> u64 {
        let calls = |line: &str| line.strip_prefix("calls=")?.split(',').next()?.parse().ok();
        self.statistics(command).and_then(calls).unwrap_or(0)
    }

    fn has_run_any(&self, before: &Reading, commands: &[&str]) -> bool {
        commands.iter().any(|command| self.statistics(command) != before.statistics(command))
    }

    /// A blocked `XREADGROUP` is not counted until it returns.
    pub(super) fn may_have_changed_groups(&self, before: &Reading) -> bool {
        !self.has_statistics() || self.has_run_any(before, &GROUP_COMMANDS)
    }

    /// A managed service may hide its modules or its statistics.
    pub(super) fn may_have_search(&self) -> bool {
        !self.has_statistics()
            || ["name=search", "cmdstat_FT.", "cmdstat_ft."].iter().any(|sign| self.info.contains(sign))
    }

    /// The indexes are not simply polled, because `FT.INFO` would keep a temporary one from expiring.
    pub(super) fn may_have_changed_indexes(&self, before: &Reading) -> bool {
        let defines = |line: &&str| {
            line.strip_prefix("cmdstat_").is_some_and(|rest| Logged::of(rest.as_bytes()).is_some())
        };
        self.info.lines().filter(defines).any(|line| !before.info.contains(line))
    }

    pub(super) fn gap_since(&self, before: &Reading) -> Option<Gap> {
        let is_changed = |name: &&str| info_field(&self.info, name) != info_field(&before.info, name);
        let added = |command| self.calls(command).saturating_sub(before.calls(command));
        // Before Redis 7.0, all subcommands count together, so the reading's own `CONFIG GET` does too.
        let own = u64::from(self.has_setting());
        if [before, self]
            .iter()
            .any(|reading| reading.flags.as_deref().is_some_and(|flags| !publishes_all(flags)))
        {
            Some(Gap::TurnedOff)
        } else if IDENTITY.iter().any(is_changed)
            || self.has_run_any(before, &BULK_COMMANDS)
            || self.calls("info") < before.calls("info")
        {
            Some(Gap::Replaced)
        } else if added("config|set") > own || self.has_run_any(before, &ADMIN_COMMANDS) {
            // If the setting is known to be on, it takes two changes to have been off.
            Some(Gap::Reconfigured)
        } else {
            (added("config") > 2 * own).then_some(Gap::Unsure)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whatever_can_hide_a_change_is_a_gap() {
        let reading = |lines: &str, flags: Option<&str>| Reading {
            info: format!("{lines} run_id:a role:master cmdstat_info:calls=9,usec=1").replace(' ', "\r\n"),
            flags: flags.map(str::to_owned),
        };
        for (lines, flags, expected) in [
            ("cmdstat_set:calls=7", Some("AE"), None),
            ("", Some("xE"), Some(Gap::TurnedOff)),
            ("", Some("AK"), Some(Gap::TurnedOff)),
            ("run_id:b", Some("AE"), Some(Gap::Replaced)),
            ("role:slave", None, Some(Gap::Replaced)),
            ("cmdstat_swapdb:calls=1", Some("AE"), Some(Gap::Replaced)),
            ("cmdstat_info:calls=2", Some("AE"), Some(Gap::Replaced)),
            ("cmdstat_debug:calls=1", Some("AE"), Some(Gap::Reconfigured)),
            ("cmdstat_config|set:calls=1", Some("AE"), None),
            ("cmdstat_config|set:calls=2", Some("AE"), Some(Gap::Reconfigured)),
            ("cmdstat_config|set:calls=1", None, Some(Gap::Reconfigured)),
            ("cmdstat_config:calls=2", Some("AE"), None),
            ("cmdstat_config:calls=3", Some("AE"), Some(Gap::Unsure)),
        ] {
            assert_eq!(reading(lines, flags).gap_since(&reading("", flags)), expected, "{lines} {flags:?}");
        }
        let turned_on = reading("cmdstat_config|set:calls=1", Some("AE"));
        assert_eq!(turned_on.gap_since(&reading("", Some(""))), Some(Gap::TurnedOff));
    }
}
