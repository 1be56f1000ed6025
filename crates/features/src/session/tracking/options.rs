//! The options of `CLIENT TRACKING`, with Redis's errors.

use bytes::Bytes;
use keypact_data::Command;
use keypact_resp::ErrorReply;
use keypact_shared::api::invalidation::Redirect;
use keypact_support::sorted::SortedSet;

use crate::session::memory::INDEXED_NAME_BYTES;

pub(super) const SYNTAX: ErrorReply = ErrorReply::fixed("ERR", "syntax error");
/// The refusal of a `REDIRECT`.
pub const NO_SUCH_TARGET: ErrorReply =
    ErrorReply::fixed("ERR", "The client ID you want redirect to does not exist");
/// The prefixes of one connection.
const PREFIXES_MAX: usize = 65_536;

/// What a connection has asked for.
#[derive(Clone, Debug, Default)]
pub struct TrackingOptions {
    /// `REDIRECT`.
    pub redirect: Option<Redirect>,
    /// `BCAST`.
    pub is_broadcast: bool,
    /// `PREFIX`. Once accepted, `BCAST` has at least one, and none starts with another, unless that is the empty one.
    pub prefixes: Vec<Bytes>,
    /// `OPTIN`.
    pub is_opt_in: bool,
    /// `OPTOUT`.
    pub is_opt_out: bool,
    /// `NOLOOP`.
    pub skips_own_writes: bool,
}

impl TrackingOptions {
    /// Parses `CLIENT TRACKING`; `None` means `OFF`. `find` gives the connection with a `CLIENT ID`.
    ///
    /// # Errors
    /// An unknown option, or a `REDIRECT` to no client.
    pub fn parse(
        command: &Command,
        find: &dyn Fn(i64) -> Option<Redirect>,
    ) -> Result<Option<TrackingOptions>, ErrorReply> {
        let mut options = TrackingOptions::default();
        let mut words = command.arguments().iter().skip(3);
        while let Some(word) = words.next() {
            match word[..word.len().min(16)].to_ascii_lowercase().as_slice() {
                b"bcast" => options.is_broadcast = true,
                b"optin" => options.is_opt_in = true,
                b"optout" => options.is_opt_out = true,
                b"noloop" => options.skips_own_writes = true,
                b"prefix" => options.prefixes.push(Bytes::copy_from_slice(words.next().ok_or(SYNTAX)?)),
                b"redirect" => {
                    let text = words.next().ok_or(SYNTAX)?;
                    if options.redirect.is_some() {
                        return Err(ErrorReply::err("A client can only redirect to a single other client"));
                    }
                    let id = str::from_utf8(text).ok().and_then(|text| text.parse::<i64>().ok());
                    let id = id.filter(|id| id.to_string().as_bytes() == text);
                    let id = id.ok_or(ErrorReply::err("value is not an integer or out of range"))?;
                    options.redirect = Some(find(id).ok_or(NO_SUCH_TARGET)?);
                }
                _ => return Err(SYNTAX),
            }
        }
        match command.argument(2).unwrap_or_default() {
            word if word.eq_ignore_ascii_case(b"on") => Ok(Some(options)),
            word if word.eq_ignore_ascii_case(b"off") => Ok(None),
            _ => Err(SYNTAX),
        }
    }

    /// The memory that its prefixes take. O(prefixes).
    pub(in crate::session) fn prefix_bytes(&self) -> usize {
        self.prefixes.iter().map(|prefix| prefix.len() + INDEXED_NAME_BYTES).sum()
    }

    /// Checks these options as the successors of `current`, and adds its prefixes.
    pub(super) fn after(mut self, current: Option<&TrackingOptions>) -> Result<TrackingOptions, ErrorReply> {
        let switches =
            |old: &TrackingOptions| (self.is_opt_in && old.is_opt_out) || (self.is_opt_out && old.is_opt_in);
        let known = current.map_or(&[][..], |old| &old.prefixes);
        let objections = [
            (
                !self.is_broadcast && !self.prefixes.is_empty(),
                "PREFIX option requires BCAST mode to be enabled",
            ),
            (
                current.is_some_and(|old| old.is_broadcast != self.is_broadcast),
                "You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it with a different mode.",
            ),
            (
                self.is_broadcast && (self.is_opt_in || self.is_opt_out),
                "OPTIN and OPTOUT are not compatible with BCAST",
            ),
            (self.is_opt_in && self.is_opt_out, "You can't specify both OPTIN mode and OPTOUT mode"),
            (
                current.is_some_and(switches),
                "You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then re-enabling it with a different mode.",
            ),
            (known.len() + self.prefixes.len() > PREFIXES_MAX, "a client may track at most 65536 prefixes"),
        ];
        if let Some((_, message)) = objections.into_iter().find(|(applies, _)| *applies) {
            return Err(ErrorReply::err(message));
        }
        let mut all: SortedSet<Bytes> = known.iter().cloned().collect();
        let mut given = SortedSet::new();
        for prefix in &self.prefixes {
            if let Some(other) = overlapping(&all, prefix) {
                return Err(overlap_error(prefix, "an existing", other));
            }
            if let Some(earlier) = overlapping(&given, prefix) {
                return Err(overlap_error(earlier, "another provided", prefix));
            }
            given.insert(prefix.clone());
        }
        all.extend((self.is_broadcast && given.is_empty()).then(Bytes::new));
        self.prefixes = all.union(&given).cloned().collect();
        Ok(self)
    }
}

/// Among prefixes that do not overlap, only a neighbour can overlap another.
fn overlapping<'a>(prefixes: &'a SortedSet<Bytes>, prefix: &Bytes) -> Option<&'a Bytes> {
    let neighbours = [
        prefixes.first(),
        prefixes.range(..prefix.clone()).next_back(),
        prefixes.range(prefix.clone()..).next(),
    ];
    neighbours.into_iter().flatten().find(|other| other.starts_with(prefix) || prefix.starts_with(other))
}

fn overlap_error(prefix: &[u8], relation: &str, other: &[u8]) -> ErrorReply {
    let [prefix, other] = [prefix, other].map(|text| String::from_utf8_lossy(&text[..text.len().min(256)]));
    ErrorReply::err(format!(
        "Prefix '{prefix}' overlaps with {relation} prefix '{other}'. Prefixes for a single client must not overlap."
    ))
}
