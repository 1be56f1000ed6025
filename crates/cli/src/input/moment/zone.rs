//! The time zone in a moment: an offset, an abbreviation such as `CEST`, a name such as `Europe/Berlin`, or else the local one.

use jiff::civil::{Date, DateTime};
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};
use jiff::{SignedDuration, Timestamp};

const UNIVERSAL: [&str; 4] = ["UTC", "GMT", "UT", "Z"];
/// Abbreviations with one common meaning, and their hours east of Greenwich. `CST`, `IST` and `BST` each have several.
#[rustfmt::skip]
const ABBREVIATIONS: [(&str, i8); 22] = [
    ("WET", 0), ("WEST", 1), ("CET", 1), ("CEST", 2), ("EET", 2), ("EEST", 3), ("MSK", 3),
    ("EST", -5), ("EDT", -4), ("CDT", -5), ("MST", -7), ("MDT", -6), ("PST", -8), ("PDT", -7),
    ("HKT", 8), ("SGT", 8), ("JST", 9), ("KST", 9), ("AEST", 10), ("AEDT", 11), ("NZST", 12), ("NZDT", 13),
];
const HALF_YEAR: SignedDuration = SignedDuration::from_hours(183 * 24);
const ADVICE: &str = "write an offset such as +02:00";

type Local = Result<TimeZone, String>;

/// What a text says about its zone. Several programs print two of these.
#[derive(Default)]
pub(super) struct Zone {
    offset: Option<Offset>,
    abbreviation: Option<String>,
    named: Option<TimeZone>,
}

/// Reads `+2`, `+02`, `+0200` and `+02:00`.
fn parse_offset(text: &str) -> Option<Offset> {
    let digits = text.get(1..).filter(|rest| rest.bytes().all(|c| c.is_ascii_digit() || c == b':'))?;
    let (hours, minutes) = match (digits.split_once(':'), digits.len()) {
        (Some(parts), _) => parts,
        (None, 1 | 2) => (digits, "00"),
        (None, 4) => digits.split_at(2),
        _ => return None,
    };
    let hours = hours.parse::<i32>().ok().filter(|hours| *hours < 24)?;
    let minutes = minutes.parse::<i32>().ok().filter(|number| *number < 60 && minutes.len() == 2)?;
    Offset::from_seconds((hours * 60 + minutes) * if text.starts_with('-') { -60 } else { 60 }).ok()
}

impl Zone {
    pub(super) fn has_offset(&self) -> bool {
        self.offset.is_some()
    }

    /// Returns whether the word is about the zone.
    pub(super) fn take(&mut self, word: &str) -> Result<bool, String> {
        let upper = word.to_ascii_uppercase();
        let offset = UNIVERSAL.iter().find_map(|name| upper.strip_prefix(name)).unwrap_or(&upper);
        let is_repeated = if offset.starts_with(['+', '-']) {
            let offset =
                parse_offset(offset).ok_or_else(|| format!("{word:?} is not an offset such as +02:00"))?;
            self.offset.replace(offset).is_some_and(|other| other != offset)
        } else if word.starts_with(char::is_alphabetic) && word.contains('/') {
            let unknown = |_| format!("this host does not know the time zone {word:?}; {ADVICE}");
            self.named.replace(TimeZone::get(word).map_err(unknown)?).is_some()
        } else if word.chars().all(char::is_alphabetic) {
            self.abbreviation.replace(upper.clone()).is_some_and(|other| other != upper)
        } else {
            return Ok(false);
        };
        if is_repeated { Err(format!("{word:?} is a second time zone; {ADVICE}")) } else { Ok(true) }
    }

    /// The date in this zone at an instant.
    pub(super) fn date_at(&self, instant: Timestamp, local: &Local) -> Option<Date> {
        let zone = self.named.as_ref().or(local.as_ref().ok()).unwrap_or(&TimeZone::UTC).clone();
        let offset = self.stated_offset(zone.to_datetime(instant), local).ok()?;
        Some(offset.unwrap_or_else(|| zone.to_offset(instant)).to_datetime(instant).date())
    }

    pub(super) fn resolve(&self, time: DateTime, local: &Local) -> Result<Timestamp, String> {
        let offset = match self.stated_offset(time, local)? {
            Some(offset) => offset,
            None => {
                match self.named.as_ref().map_or(local.as_ref(), Ok)?.to_ambiguous_timestamp(time).offset() {
                    AmbiguousOffset::Unambiguous { offset } => offset,
                    AmbiguousOffset::Fold { before, after } => {
                        return Err(format!(
                            "the clocks were set back, so this time occurred twice; add {before} or {after}"
                        ));
                    }
                    AmbiguousOffset::Gap { .. } => {
                        return Err(format!("the clocks were set forward, and skipped this time; {ADVICE}"));
                    }
                }
            }
        };
        let instant = offset.to_timestamp(time).map_err(|_| "the time is out of range")?;
        if self.named.as_ref().is_some_and(|zone| zone.to_offset(instant) != offset) {
            return Err(format!("the named time zone does not have the offset {offset} at this time"));
        }
        Ok(instant)
    }

    fn stated_offset(&self, time: DateTime, local: &Local) -> Result<Option<Offset>, String> {
        let Some(name) = self.abbreviation.as_deref() else { return Ok(self.offset) };
        let is_universal = UNIVERSAL.contains(&name);
        if self.offset.is_some() || is_universal {
            // In `UTC +2`, the offset also decides.
            return Ok(self.offset.or(Some(Offset::UTC)));
        }
        if let Some(zone) = self.named.as_ref().or(local.as_ref().ok()) {
            if let Some(offset) = offset_called(name, zone, time) {
                return Ok(Some(offset));
            }
            // People often write the winter's abbreviation all year, and mean their own clock.
            if offset_called(name, zone, time.saturating_add(HALF_YEAR)).is_some() {
                return Err(format!(
                    "the local zone is not on {name} at this time; leave it out, or {ADVICE}"
                ));
            }
        }
        let known = ABBREVIATIONS.iter().find(|(each, _)| *each == name);
        let unknown = || format!("the time zone {name:?} is ambiguous or unknown; {ADVICE}");
        known.map(|(_, hours)| Some(Offset::constant(*hours))).ok_or_else(unknown)
    }
}

/// The offset that `zone` has at `time` under this abbreviation, which also tells the two readings of a repeated hour apart.
fn offset_called(abbreviation: &str, zone: &TimeZone, time: DateTime) -> Option<Offset> {
    let readings = zone.to_ambiguous_timestamp(time);
    let instants = [readings.earlier(), readings.later()].into_iter().flatten();
    let mut found = instants.map(|instant| zone.to_offset_info(instant));
    found.find(|info| info.abbreviation().eq_ignore_ascii_case(abbreviation)).map(|info| info.offset())
}
